"""Applications in subinterpreters, as under Apache's mod_wsgi."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SERVER = """
import resource, sys
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
try:
    import _interpreters as interpreters
    create = lambda: interpreters.create("legacy")
except ImportError:
    import _xxsubinterpreters as interpreters
    create = lambda: interpreters.create(isolated=False)
applications = []
for code in sys.argv[1:]:
    applications.append(create())
    code = f"import sys; sys.path[:] = {sys.path}\\n{code}"
    failure = interpreters.run_string(applications[-1], code)
    assert failure is None, failure
while applications:
    interpreters.destroy(applications.pop())
"""

SHOP = """
import ztransport.sync as zt

def refuse(message):
    raise zt.Rejected(404, "not on the menu")

def open_shop():
    node = zt.open_node("127.0.0.1:0", cluster="c", node_id="shop", tls=None)
    node.handle("price", refuse)
    peer = node.connect(node.address.replace("127.0.0.1", "localhost"))
    try:
        peer.request("price", b"gold")
    except zt.Rejected:
        print("rejected", flush=True)
    return node, peer
"""

CLOSES = """
for _ in range(2):
    node, peer = open_shop()
    node.close()
    node.close()
    try:
        peer.request("price", b"gold")
    except zt.Closed:
        print("closed", flush=True)
"""

SECOND = """
try:
    import ztransport
except ImportError as error:
    print(error, flush=True)
"""


def serve(*applications):
    command = [sys.executable, "-c", SERVER, *applications]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


def test_a_lone_application_can_open_and_close_nodes_and_end():
    assert serve(SHOP + CLOSES) == ["rejected", "closed"] * 2


LATE_STARTERS = """
import threading, time

def start(self, start=threading.Thread.start):
    start(self)
    if self.name == "ztransport-resolver":
        time.sleep(0.3)  # Closing waits for at most STOP_TIMEOUT_SECONDS.

threading.Thread.start = start
"""


def test_a_lone_application_waits_for_a_thread_that_has_started_another():
    assert serve(LATE_STARTERS + SHOP + CLOSES) == ["rejected", "closed"] * 2


@pytest.mark.skipif(sys.version_info < (3, 13), reason="`destroy` refuses while threads run")
def test_a_lone_application_can_end_with_an_open_node():
    assert serve(SHOP + "kept = open_shop()") == ["rejected"]


def test_a_second_application_is_refused_with_the_setting_that_cures_it():
    *_, refusal = serve(SHOP + CLOSES, SECOND)
    assert "only one interpreter" in refusal
    assert "its own WSGIDaemonProcess and WSGIProcessGroup, and also set" in refusal
    assert "WSGIApplicationGroup %{GLOBAL}" in refusal
