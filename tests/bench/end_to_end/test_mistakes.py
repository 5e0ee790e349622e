"""One mistake in the user's code or command gets one error, with its own remedy."""

import pytest

from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.testbed.hosts import Hosts

CODE = """
import asyncio, contextlib, sqlite3, trio

db = sqlite3.connect(":memory:")
db.execute("create table orders (id primary key not null)")
seen = set()
pause = lambda seconds: trio.sleep(seconds)

@contextlib.asynccontextmanager
async def on_trio(node):
    async with trio.open_nursery():
        yield

def unique(node):
    node.handle("place", lambda _: db.execute("insert into orders values (1), (1)"))

def unique_on_grpc(server):
    import grpc
    async def place(request, _):
        db.execute("insert into orders values (1)")
        return request
    methods = {"Place": grpc.unary_unary_rpc_method_handler(place)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop", methods)])

def lacks_id(message):
    db.execute("insert into orders values (null)")

def refuses_repeats(message):
    assert message.payload not in seen
    seen.add(message.payload)

def fails_once(message, errors=[OSError("cold cache")]):
    if errors:
        raise errors.pop()

async def wraps_errors(message):
    try:
        await pause(0.001)
    except Exception:
        raise OSError("no database") from None

async def query():
    await asyncio.sleep(0.001)

async def retries(message):
    for _ in range(3):
        with contextlib.suppress(Exception):
            return await query()
    raise OSError("no database")

async def falls_back(message):
    with contextlib.suppress(Exception):
        return await trio.sleep(0.001)
    return b"unavailable"

async def awaits_nothing(message):
    return b""
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(CODE)
    monkeypatch.chdir(tmp_path)


def tried(option, name, **more):
    more.setdefault("method", "place" if option == "servicer" else None)
    return Hosts.local().checked(profile_of(Settings(**{option: f"mine:{name}"}, **more)))


@pytest.mark.parametrize(
    ("option", "name", "ending"),
    [
        ("servicer", "on_trio", "no handler for place; check --method"),
        ("servicer", "unique", "UNIQUE.*\nIf messages must differ, give --payload.*"),
        ("handler", "refuses_repeats", "AssertionError\nIf messages must differ.*"),
        ("handler", "lacks_id", "NOT NULL constraint failed: orders.id"),
        ("handler", "fails_once", "OSError: cold cache"),
        ("handler", "unique", "give it to --servicer, with --method"),
        ("servicer", "refuses_repeats", "give it to --handler instead"),
    ],
)
def test_an_error_ends_with_its_own_cause_or_remedy(option, name, ending):
    with pytest.raises(BenchError, match=f"{ending}$") as raised:
        tried(option, name)
    assert str(raised.value).count("Traceback") <= 1
    assert "BENCH_VARIANT" not in str(raised.value)


def test_a_grpc_servicers_unique_key_gets_the_advice_to_vary_the_messages():
    with pytest.raises(BenchError, match=r"UNIQUE.*If messages must differ"):
        tried("servicer", "unique_on_grpc", method="shop/Place")


def test_a_servicer_is_no_handler_even_where_replies_are_discarded():
    with pytest.raises(BenchError, match="give it to --servicer"):
        tried("handler", "on_trio", pattern="publish")


@pytest.mark.parametrize(
    ("name", "pattern", "loop"),
    [
        ("wraps_errors", "request", "trio"),
        ("retries", "cluster", "asyncio"),
        ("falls_back", "request", "trio"),
    ],
)
def test_the_event_loop_is_found_although_the_code_catches_its_errors(name, pattern, loop):
    assert tried("handler", name, pattern=pattern).custom.handler.loop == loop


def test_a_modules_imports_do_not_choose_the_event_loop_of_a_handler(tmp_path):
    (tmp_path / "mine.py").write_text(CODE.replace("import asyncio,", "import"))
    assert tried("handler", "awaits_nothing").custom.handler.loop == "asyncio"


@pytest.mark.parametrize(("option", "name"), [("handler", "lacks_id"), ("servicer", "on_trio")])
def test_an_error_names_the_event_loop_only_if_it_was_guessed(option, name):
    with pytest.raises(BenchError, match=r"under .*trio.*guess.*--loop"):
        tried(option, name)
    with pytest.raises(BenchError) as raised:
        tried(option, name, loop="trio")
    assert "--loop" not in str(raised.value)
