"""The blocking API in gunicorn's gevent workers, with Django."""

import os
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.waiting import HANG_SECONDS

CALLS = 4

APPLICATION = f"""
import threading

import django.conf, django.core.wsgi, django.db, django.http, django.urls
import ztransport.sync as zt

django.conf.settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}},
)

def start():
    global node
    node = zt.open_node("127.0.0.1:0", cluster="c", node_id="web", tls=None)
    everyone = threading.Barrier({CALLS})  # No call ends unless all run at once.
    node.handle("meet", lambda _: b"%d" % everyone.wait())

def view(request):
    import gevent
    from ztransport.sync._loop import time_left

    with zt.timeout(1000):
        assert gevent.spawn(time_left).get() is None
        place = node.connect(node.address).request("meet", b"", timeout=None)
    with django.db.connections["default"].cursor() as cursor:
        return django.http.HttpResponse(cursor.execute("select %s", [int(place)]).fetchone())

urlpatterns = [django.urls.path("", view)]
application = django.core.wsgi.get_wsgi_application()
"""

CONFIGURATION = """
def post_worker_init(worker):
    import web
    web.start()
"""


@pytest.mark.slow
@pytest.mark.parametrize("first", ["", "import ztransport.sync"], ids=["patches", "import"])
def test_django_views_make_concurrent_calls_and_queries_under_gevent(first, tmp_path):
    for name in ("django", "gevent", "gunicorn"):
        pytest.importorskip(name)
    (tmp_path / "web.py").write_text(APPLICATION)
    (tmp_path / "gunicorn.conf.py").write_text(first + CONFIGURATION)  # Read before the patches.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        command = [sys.executable, "-m", "gunicorn", "-k", "gevent"]
        command += ["--bind", f"fd://{listener.fileno()}", "web:application"]
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def get(_):
            with opener.open(url, timeout=HANG_SECONDS) as response:
                return int(response.read())

        variables = {**os.environ, "HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
        kept = [listener.fileno()]
        with subprocess.Popen(command, cwd=tmp_path, env=variables, pass_fds=kept) as server:
            try:
                with ThreadPoolExecutor(CALLS) as clients:
                    assert sorted(clients.map(get, range(CALLS))) == list(range(CALLS))
            finally:
                server.terminate()


PATCHED_LATE = """
import ztransport.sync as zt

with zt.open_node("127.0.0.1:0", cluster="c", node_id="web", tls=None) as node:
    import gevent.monkey

    gevent.monkey.patch_all()
    for _ in range(2):
        node.connect(node.address)
"""


@pytest.mark.slow
def test_a_node_opened_before_the_patches_warns_once_with_the_remedy():
    pytest.importorskip("gevent")
    command = [sys.executable, "-c", PATCHED_LATE]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=True)
    assert done.stderr.count("open nodes after the patches") == 1


SUBSCRIBED = """
import gevent.monkey

gevent.monkey.patch_all()
import ztransport.sync as zt

with zt.open_node("127.0.0.1:0", cluster="c", node_id="web", tls=None) as node:
    events, peer = node.subscribe("event"), node.connect(node.address)
    readers = [gevent.spawn(lambda: next(events).payload) for _ in range(3)]
    for payload in (b"a", b"b", b"c"):
        peer.send("event", payload)
    print(sorted(reader.get() for reader in readers))
    peer.send("event", b"d")
    print([message.payload for message in next(events.batches())])
    peer.send("event", b"e")
    print(next(events.payloads()))
    events.close()
    print(list(events.payloads()))
"""


@pytest.mark.slow
def test_greenlets_share_a_subscription_and_each_message_goes_to_one():
    pytest.importorskip("gevent")
    command = [sys.executable, "-c", SUBSCRIBED]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=True)
    assert done.stdout.splitlines() == ["[b'a', b'b', b'c']", "[b'd']", "[b'e']", "[]"]


UPLOADING = """
import gevent.monkey

gevent.monkey.patch_all()
import gevent.event
import ztransport.sync as zt

def store(stream):
    may_read.wait()
    print(list(stream))

may_read = gevent.event.Event()
with zt.open_node("127.0.0.1:0", cluster="c", node_id="web", tls=None) as node:
    node.handle_stream("store", store)
    with node.connect(node.address).open_stream("store") as stream:
        stream.send(b"row")
        for wait in (lambda: stream.acknowledged(1), stream.acknowledgements().__next__):
            with gevent.Timeout(0.01, False):
                wait()
        print(stream.acknowledged_count)
        stream.finish()
        gevent.spawn(may_read.set)
    print(stream.acknowledged_count)
"""


@pytest.mark.slow
def test_other_greenlets_run_during_a_wait_for_acknowledgements():
    pytest.importorskip("gevent")
    command = [sys.executable, "-c", UPLOADING]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=True)
    assert sorted(done.stdout.splitlines()) == ["0", "1", "[b'row']"]
