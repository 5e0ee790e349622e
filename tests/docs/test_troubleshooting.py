"""Each text that the troubleshooting page quotes is produced for real.

A section quotes texts as ``> `text` ``, in which ``…`` stands for anything. Its scenario provokes
them. An exception is quoted as ``Class: text``, and every loopback port as 9000.
"""

import asyncio
import json
import re
import socket
import subprocess
import sys
import time
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import pytest
import trio

import ztransport as zt
import ztransport.sync
from tests.support import broker_parts, roles, tree
from tests.support.addresses import own_loopback
from tests.support.balancer import balancer
from tests.support.tls import config
from tests.support.waiting import HANG_SECONDS, block_until, until
from ztransport import certs
from ztransport._cluster.native import open_cluster
from ztransport.pubsub import publish, subscribe
from ztransport.testing import crash
from ztransport.topics import Topics

PAGE = tree.text_of("docs/guide/troubleshooting.md")
QUOTES = {
    heading: re.findall(r"^> `(.*)`$", text, re.MULTILINE)
    for heading, text in re.findall(r"^### (.*)\n((?:(?!#).*\n)*)", PAGE, re.MULTILINE)
}
SCENARIOS = []
SLOW, TOOLS = pytest.mark.slow, pytest.mark.tools


def section(heading, *marks):
    """Register the scenario that provokes the texts of a section."""

    def register(scenario):
        SCENARIOS.append(pytest.param(heading, scenario, marks=marks, id=scenario.__name__))
        return scenario

    return register


class Seen:
    """What a user sees in one scenario: exceptions, log lines and the output of commands."""

    def __init__(self, caplog, folder):
        self.caplog, self.folder, self.texts = caplog, folder, []

    @contextmanager
    def raises(self, kind):
        with pytest.raises(kind) as raised:
            yield
        self.texts.append(f"{raised.typename}: {raised.value}")

    def status(self, code, text):
        self.texts.append(f"{code.name}: {text}")

    async def logged(self, words):
        await until(lambda: words in self.caplog.text)

    def all(self):
        texts = [*self.texts, *self.caplog.messages]
        return [re.sub(r"(127\.0\.0\.1|localhost):\d+", r"\1:9000", text) for text in texts]


def node(node_id, address=None, **settings):
    settings = {"cluster": "demo", "tls": None, "drain_timeout": 0, **settings}
    return zt.open_node(address, node_id=node_id, **settings)


def server(**settings):
    return node("shop", roles.LOOPBACK, **settings)


def client(**settings):
    return node("web", **settings)


@contextmanager
def closed_port():
    """Yield an address that refuses connections, and that no other program can take."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


async def hang(_):
    await trio.sleep_forever()


@section("Nothing listens")
async def nothing_listens(seen):
    with closed_port() as address, seen.raises(zt.ConnectFailed):
        async with client() as web:
            await web.connect(address)


@section("The connection breaks", SLOW)
async def connection_breaks(seen):
    program = """
import os, signal, ztransport.sync as zt
node = zt.open_node("127.0.0.1:0", cluster="demo", node_id="shop", tls=None)
node.handle("buy", lambda _: os.kill(os.getpid(), signal.SIGKILL))
print(node.address, flush=True)
input()
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], text=True, **pipes) as shop:  # noqa: ASYNC220
        address = await trio.to_thread.run_sync(shop.stdout.readline)
        async with client() as web:
            peer = await web.connect(address.strip())
            with seen.raises(zt.ConnectionLost):
                await peer.request("buy", b"")
            await seen.logged("redials")


@section("A server restarts")
async def server_restarts(seen):
    async with node("web") as web:
        async with node("shop", "127.0.0.1:0", drain_timeout=HANG_SECONDS) as shop:
            address = shop.address
            await web.connect(address)
        await seen.logged("redials")
        async with node("shop", address):
            await seen.logged("reachable again")


@section("A member stays alone", SLOW)
async def member_alone(seen):
    with closed_port() as seed:
        async with server() as shop, open_cluster(shop, seeds=[seed], sealing="none"):
            await seen.logged("no other member")
    async with (
        server() as shop,
        balancer(lambda: shop.address) as seed,
        open_cluster(shop, seeds=[seed], sealing="none"),
    ):
        await seen.logged("leads back")


@asynccontextmanager
async def member(name, *seeds, **settings):
    quick = zt.ClusterSettings(probe_interval_ms=100, probe_timeout_ms=40)
    async with (
        node(name, roles.LOOPBACK, **settings) as own,
        open_cluster(own, seeds=seeds, sealing="none", settings=quick, leave_timeout=0),
    ):
        yield own


@section("A member's address is wrong", SLOW)
async def wrong_address(seen):
    async with (
        member("web") as web,
        node("bank", roles.LOOPBACK) as bank,
        member("shop", web.address, advertise=bank.address),
    ):
        await seen.logged("answers there")
    with closed_port() as nowhere:
        async with member("web") as web, member("shop", web.address, advertise=nowhere):
            await seen.logged("is already open")
    async with member("shop", "255.255.255.255:9000"):  # The kernel sends nothing there.
        await seen.logged("is not on loopback")


@section("UDP does not reach a member", SLOW)
async def no_udp(seen):
    async with (
        member("web") as web,
        balancer(lambda: shop.address) as published,
        member("shop", web.address, advertise=published) as shop,
    ):
        await seen.logged(f"shop at {published} answers only")


def leaf(authority, name="127.0.0.1", **choices):
    return authority.issue([name], **choices)


async def refused(seen, kind, listener, dialer):
    async with server(tls=listener) as shop, client(tls=dialer) as web:
        with seen.raises(kind):
            await web.connect(shop.address)


@section("Untrusted issuer")
async def untrusted_issuer(seen):
    ours, other = certs.create_authority("ours"), certs.create_authority("other")
    await refused(seen, zt.UntrustedIssuer, config(leaf(other)), config(leaf(ours)))


@section("Name mismatch")
async def name_mismatch(seen):
    ours = certs.create_authority("ours")
    tls = config(leaf(ours, "shop.example"), trust=(ours.certificate_pem,))
    await refused(seen, zt.NameMismatch, tls, tls)


@section("No handler")
async def no_handler(seen):
    async with server() as shop, client() as web:
        shop.handle("buy", hang)
        peer = await web.connect(shop.address)
        with seen.raises(zt.NoHandler):
            await peer.request("order", b"")
        await peer.send("order", b"")
        await seen.logged("dropped")


@section("A handler fails")
async def handler_fails(seen):
    async with server() as shop, client() as web:
        shop.handle("buy", lambda message: {}[message.payload])
        peer = await web.connect(shop.address)
        with seen.raises(zt.HandlerFailure):
            await peer.request("buy", b"")


@section("A request times out")
async def request_times_out(seen):
    async with server() as shop, client() as web:
        shop.handle("buy", hang)
        peer = await web.connect(shop.address)
        with seen.raises(zt.DeadlineExceeded):
            await peer.request("buy", b"", timeout=0.05)


@section("The event loop is blocked", SLOW, pytest.mark.stall_warnings)
async def loop_blocked(seen):
    impatient = zt.Limits(liveness_timeout_ms=300, ping_interval_ms=100)
    async with server() as shop, client(limits=impatient) as web:
        shop.handle("buy", lambda _: time.sleep(0.4))
        peer = await web.connect(shop.address)
        await peer.request("buy", b"")
        await seen.logged("was blocked")


@section("All threads are busy", SLOW)
async def threads_busy(seen):
    def handle(_):
        block_until(lambda: "threads are busy" in seen.caplog.text)

    def main():
        settings = {"cluster": "demo", "node_id": "shop", "tls": None, "handler_threads": 2}
        with ztransport.sync.open_node(roles.LOOPBACK, **settings) as shop:
            shop.handle("buy", handle)
            shop.connect(shop.address).request_many("buy", [b""] * 3)

    await trio.to_thread.run_sync(main)


@section("Messages wait for their turn", SLOW)
async def turns_awaited(seen):
    def handle(_):
        block_until(lambda: "in turn" in seen.caplog.text)

    def main():
        settings = {"cluster": "demo", "node_id": "shop", "tls": None}
        with ztransport.sync.open_node(roles.LOOPBACK, **settings) as shop:
            shop.handle("jobs", handle)
            shop.connect(shop.address).send_many("jobs", [b""] * 2)

    await trio.to_thread.run_sync(main)


@section("A message is too large")
async def too_large(seen):
    async with server() as shop, client() as web:
        peer = await web.connect(shop.address)
        with seen.raises(zt.LimitExceeded):
            await peer.request("buy", bytes(5 << 20))


@section("A sender waits", SLOW)
async def sender_waits(seen):
    async def flood(peer):
        while True:
            await peer.send("frames", bytes(65_536))

    async with (
        server() as shop,
        client() as web,
        shop.subscribe("frames"),
        trio.open_nursery() as tasks,
    ):
        tasks.start_soon(flood, await web.connect(shop.address))
        await seen.logged("has waited")
        tasks.cancel_scope.cancel()


@section("Too many streams", SLOW)
async def too_many_streams(seen):
    async with server() as shop, client() as web:
        shop.handle_stream("search", hang)
        peer = await web.connect(shop.address)
        streams = [await peer.open_stream("search") for _ in range(zt.Limits().streams_max)]
        with seen.raises(zt.LimitExceeded):
            await peer.open_stream("search")
        for stream in streams:
            stream.close()


@section("A drain times out")
async def drain_times_out(seen):
    started = trio.Event()

    async def buy(_):
        started.set()
        await trio.sleep_forever()

    async def stop(shop):
        await started.wait()
        await shop.drain(0.01)

    async with server() as shop, client() as web, trio.open_nursery() as tasks:
        shop.handle("buy", buy)
        tasks.start_soon(stop, shop)
        peer = await web.connect(shop.address)
        with seen.raises(zt.ShuttingDown):
            await peer.request("buy", b"")


@section("A drain waits for a stream")
async def drain_waits_for_stream(seen):
    async with node("shop", "127.0.0.1:0") as shop, node("web") as web:
        shop.handle_stream("news", lambda _: trio.Event().wait())
        peer = await web.connect(shop.address)
        async with peer.open_stream("news"):
            assert not await web.drain(0.01)


@section("Messages may be lost")
async def messages_may_be_lost(seen):
    settings = {"cluster": "demo", "node_id": "web", "tls": None, "drain_timeout": 0}
    async with server() as shop:
        with ztransport.sync.open_node(None, **settings) as web:
            peer = await trio.to_thread.run_sync(web.connect, shop.address)
            peer.send("events", b"")  # The receiver's loop does not run until `web` has closed.
        await seen.logged("may be lost")


@section("The node is closed")
async def node_closed(seen):
    async with server() as shop:
        async with client() as web:
            peer = await web.connect(shop.address)
        with seen.raises(zt.Closed):
            await peer.request("buy", b"")


@section("Another loop or thread")
async def another_loop(seen):
    async def start():
        shop = await server()
        shop.handle("buy", lambda _: b"sold")
        return shop, await shop.connect(shop.address), await zt.open_group(shop, [shop.address])

    def main():
        with asyncio.Runner() as first:
            shop, peer, group = first.run(start())
            for callee in (peer, group):
                assert first.run(callee.request("buy", b"")) == b"sold"
                with seen.raises(zt.WrongThread):
                    asyncio.run(callee.request("buy", b""))
            first.run(group.aclose())
            first.run(shop.aclose())

    await trio.to_thread.run_sync(main)
    async with server() as shop:
        peer = await shop.connect(shop.address)
        with seen.raises(zt.WrongThread):
            await trio.to_thread.run_sync(peer.send_nowait, "buy", b"")


async def output(seen, *arguments):
    """Run Python, and note its output as one line, however it was wrapped."""
    command = [sys.executable, *arguments]
    pipes = {"capture_stdout": True, "stderr": subprocess.STDOUT}
    done = await trio.run_process(command, cwd=seen.folder, check=False, **pipes)
    seen.texts.append(" ".join(done.stdout.decode().split()))


@section("The queue is full")
async def queue_full(seen):
    async with roles.served(Topics(None, queue_messages_max=1)) as (_, peer):
        await publish(peer, "orders", b"tea")
        with seen.raises(zt.Overloaded):
            await peer.request("publish", b"tea", metadata={"topic": b"orders"})


@section("A broker is unreachable")
async def broker_unreachable(seen):
    with closed_port() as address:
        async with roles.gateway(address) as gateway, roles.client(gateway.node.address) as peer:
            with seen.raises(zt.ConnectionLost):
                await peer.request("publish", b"tea", metadata={"topic": b"orders"})


@section("A subscriber has missed messages", SLOW)
async def subscriber_missed(seen):
    async with roles.served() as (_, peer), subscribe(peer, "orders") as orders:
        await publish(peer, "orders", b"tea")
        position = (await anext(orders)).position
    async with roles.served() as (_, peer), subscribe(peer, "orders", position=position):
        pass
    async with roles.served() as (broker, peer):
        async with subscribe(peer, "orders") as orders:
            for _ in range(3):
                await publish(peer, "orders", b"tea")
                orders.acknowledge(order := await anext(orders))
        position = bytes(8) + order.position[8:]
        await until(lambda: not broker_parts.backlog(*broker.topics))
        await broker_parts.expire(broker)
        with seen.raises(zt.Rejected):
            async with subscribe(peer, "orders", position=position):
                pass
    async with (
        roles.served(address=f"{own_loopback()}:0", drain_timeout=0) as (old, peer),
        subscribe(peer, "orders") as orders,
    ):
        crash(old.node)
        async with roles.broker(address=old.node.address, drain_timeout=0):
            with seen.raises(zt.Rejected):
                await anext(orders)


@section("A subscriber gets old messages again")
async def subscriber_replays(seen):
    async with roles.served(Topics(None, retention=3_600)) as (_, peer):
        async with subscribe(peer, "orders") as orders:
            for _ in range(3):
                await publish(peer, "orders", b"tea")
                orders.acknowledge(await anext(orders))
        await peer.request("epoch", b"")
        async with subscribe(peer, "orders", name="mailer"):
            await seen.logged("is new")


@section("A subscriber's read or start is refused", SLOW)
async def subscriber_refused(seen):
    async with roles.served() as (_, peer), subscribe(peer, "orders") as orders:
        await publish(peer, "orders", b"tea")
        await anext(orders)
        with seen.raises(zt.ConfigurationError):
            await anext(orders)
        with seen.raises(zt.ConfigurationError):
            async with subscribe(peer, "orders"):
                pass


@section("A call is denied", SLOW)
async def call_denied(seen):
    from tests.support import edges
    from ztransport.edge import Access, Rule
    from ztransport.edge.authentication import Authentication
    from ztransport.edge.passwords import Passwords

    file = str(seen.folder / "users")
    commands = [sys.executable, "-m", "ztransport", "users", "set", file, "ada"]
    await trio.run_process(commands, stdin=b"correct-horse")
    settings = {"authentication": Authentication([Passwords(file)])}
    settings["access"] = Access([Rule(callers="ada", calls="Topology")])
    ada = [("authorization", "Basic YWRhOmNvcnJlY3QtaG9yc2U=")]
    await settings["authentication"].check()
    async with roles.broker() as broker, edges.edge(broker.node.address, **settings) as (_, client):
        for metadata in ([], ada):
            call = partial(client.refused, "CompleteJob", metadata=metadata)
            seen.status(*await edges.in_thread(call))


@section("A token of another issuer", SLOW)
async def foreign_token(seen):
    from joserfc import jwt
    from joserfc.jwk import ECKey

    from tests.support import edges
    from ztransport.edge.authentication import Authentication
    from ztransport.edge.tokens import Tokens

    key, keys = ECKey.generate_key("P-256", {"kid": "one"}), seen.folder / "jwks.json"
    keys.write_text(json.dumps({"keys": [key.as_dict(private=False)]}))
    token = jwt.encode({"alg": "ES256", "kid": "one"}, {"iss": "https://keycloak:8443"}, key)
    logins = Authentication([Tokens("https://id.example", "zeebe-api", jwks_url=f"file:{keys}")])
    async with (
        roles.broker() as broker,
        edges.edge(broker.node.address, authentication=logins) as (_, client),
    ):
        metadata = [("authorization", f"Bearer {token}")]
        seen.status(*await edges.in_thread(lambda: client.refused("Topology", metadata=metadata)))


@section("A busy machine", TOOLS)
async def busy_machine(seen):
    from tests.support.bench_runs import disturbed

    await output(seen, "-m", "ztransport", "bench", "report", disturbed(seen.folder / "run"))


@pytest.mark.parametrize(("heading", "scenario"), SCENARIOS)
async def test_a_section_quotes_what_the_user_sees(heading, scenario, caplog, tmp_path):
    seen = Seen(caplog, tmp_path)
    await scenario(seen)
    assert QUOTES[heading]
    for quote in QUOTES[heading]:
        pattern = ".*".join(map(re.escape, quote.split("…")))
        assert any(re.search(pattern, text) for text in seen.all()), (quote, seen.all())


def test_every_section_has_a_scenario():
    assert list(QUOTES) == [one.values[0] for one in SCENARIOS]
