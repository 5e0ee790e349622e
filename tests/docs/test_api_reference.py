"""The main calls document every argument and default, and their examples run."""

import inspect
import re
import textwrap
import time
from contextlib import suppress

import pytest
import trio

import ztransport as zt
import ztransport.sync
from ztransport import pubsub
from ztransport.testing import loopback_broker

CLASSES = ("Node", "Peer", "Group", "Stream", "Subscription", "Message", "Reply")

NEED_AN_EXAMPLE = """
    open_node Node.connect Node.drain Node.handle Node.handle_stream Node.subscribe Peer.request
    Peer.request_many Peer.send Peer.open_stream open_group Group.request Group.send Stream.send
    Stream.batches Subscription.batches Message.defer Message.forward Reply.send Reply.fault
""".split()  # noqa: SIM905


def main_calls():
    yield from ((f"pubsub.{call.__name__}", call) for call in (pubsub.publish, pubsub.subscribe))
    yield "sync.timeout", ztransport.sync.timeout
    for prefix, api in (("", zt), ("sync.", ztransport.sync)):
        yield from ((prefix + name, getattr(api, name)) for name in ("open_node", "open_group"))
        for owner in CLASSES:
            for name, call in inspect.getmembers(getattr(api, owner), inspect.isroutine):
                if not name.startswith("_"):
                    yield f"{prefix}{owner}.{name}", call


CALLS = dict(main_calls())


def section(call, title):
    """Return the indented block below a title in a docstring."""
    found = re.search(rf"^{title}:+\n((?:(?: .*)?\n)+)", inspect.getdoc(call) + "\n", re.MULTILINE)
    return textwrap.dedent(found[1]) if found else ""


def entries(call, title):
    return dict(re.findall(r"^(\w+): (.*(?:\n .*)*)", section(call, title), re.MULTILINE))


EXAMPLES = {name: code for name, call in CALLS.items() if (code := section(call, "Example"))}


@pytest.mark.parametrize("name", CALLS)
def test_a_main_call_documents_each_argument_and_its_default(name):
    parameters = dict(inspect.signature(CALLS[name]).parameters)
    parameters.pop("self", None)
    documented = entries(CALLS[name], "Args")
    assert list(documented) == list(parameters)
    optional = [one.name for one in parameters.values() if one.default is not one.empty]
    assert [
        one for one in optional if not re.search(r"Default: |By\s+default", documented[one])
    ] == []


@pytest.mark.parametrize("name", NEED_AN_EXAMPLE)
def test_a_main_call_has_an_example_in_both_apis(name):
    assert {name, f"sync.{name}"} <= EXAMPLES.keys()


class Printed(BaseException):
    """Ends an example at its first output, because some would read forever."""


def stop(*output):
    raise Printed(*output)


def shout(stream):
    for line in stream:
        stream.send(line.upper())


def feed(message):
    """Send readings to a client for as long as it is connected."""
    with suppress(zt.Error):
        while True:
            for subject in ("events", "temperature"):
                message.peer.send(subject, b"21")
            time.sleep(0.01)


@pytest.fixture(scope="module")
def servers():
    """Two servers for the examples, by the addresses that those name."""
    with (
        ztransport.sync.open_node("127.0.0.1:0", cluster="shop", node_id="b", tls=None) as first,
        ztransport.sync.open_node("127.0.0.1:0", cluster="shop", node_id="c", tls=None) as second,
    ):
        for server in (first, second):
            server.handle_prefix("", lambda _: b"tea")
            server.handle_stream("shout", shout)
        first.handle("feed", feed)
        first.handle("call-back", lambda message: message.peer.request("wait", b"", timeout=None))
        yield {"127.0.0.1:9000": first.address, "127.0.0.1:9001": second.address}


PROGRAM = """
async def main():
    async with (
        zt.open_node(None, cluster="shop", node_id="a", tls=None, drain_timeout=0) as node,
        zt.open_group(node, ["127.0.0.1:9000", "127.0.0.1:9001"]) as group,
        node.subscribe("events") as subscription,
    ):
        peer = await node.connect("127.0.0.1:9000")
        await peer.send("feed", b"")
        if "Reply." in name:
            replies = []
            node.handle("wait", lambda message: replies.append(message.defer()))
            await peer.send("call-back", b"")
            while not replies:
                await peer.request("ping", b"")
            reply = replies[0]
        if "Stream." in name:
            stream = await peer.open_stream("shout")
            await stream.send(b"first")
        with suppress(Printed):
{}
"""
"""Provides the variables that the examples assume."""


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in EXAMPLES if not name.startswith("pubsub.")])
def test_an_example_runs(name, servers):
    is_blocking = name.startswith("sync.")
    frame = re.sub(r"async |await ", "", PROGRAM) if is_blocking else PROGRAM
    program = frame.format(textwrap.indent(EXAMPLES[name], " " * 12))
    for shown, address in servers.items():
        program = program.replace(shown, address)
    names = {"zt": ztransport.sync if is_blocking else zt, "print": stop}
    names |= {"Printed": Printed, "suppress": suppress, "name": name}
    exec(program, names)
    if is_blocking:
        names["main"]()
    else:
        trio.run(names["main"])


async def test_the_example_of_subscribe_receives_what_that_of_publish_has_sent():
    code = EXAMPLES["pubsub.publish"] + EXAMPLES["pubsub.subscribe"]
    names = {"pubsub": pubsub, "print": stop}
    exec("async def main(broker):\n" + textwrap.indent(code, "    "), names)
    async with (
        loopback_broker(cluster="shop") as broker,
        zt.open_node(None, cluster="shop", node_id="a", tls=None) as node,
    ):
        with pytest.raises(Printed) as printed:
            await names["main"](await node.connect(broker.node.address))
    assert printed.value.args == (0, b"tea")
