"""Exported types, one raised limit, an error after `defer()`, a refused stream, and a pickled error."""

import pickle
import typing

import trio
import ztransport as zt

waiting = []


def size(message: zt.Message) -> zt.Payload:
    return b"%d %s" % (len(message.payload), message.metadata["unit"])


def later(message):
    waiting.append(message.defer())
    raise zt.Rejected(7, "out of stock")


async def busy(stream):
    raise zt.Overloaded("try another replica")


async def main(handler: zt.Handler, metadata: zt.Metadata):
    limits = zt.Limits(message_bytes_max=16 << 20)
    async with zt.open_node(
        "127.0.0.1:0", cluster="shop", node_id="a", tls=None, limits=limits
    ) as node:
        node.handle("size", handler)
        node.handle("later", later)
        node.handle_stream("busy", busy)
        peer = await node.connect(node.address)
        assert (
            await peer.request("size", bytes(16_000_000), metadata=metadata, timeout=60)
            == b"16000000 B"
        )
        try:
            await peer.request("later", b"", timeout=60)
            raise AssertionError("a rejection is lost")
        except zt.Rejected as error:
            copy = pickle.loads(pickle.dumps(error))
            assert (type(copy), copy.code, copy.retry_safe) == (zt.Rejected, 7, error.retry_safe)
        waiting.pop().send(b"too late, and ignored")
        try:
            async with peer.open_stream("busy") as stream:
                await anext(stream)
            raise AssertionError("a refusal is lost")
        except zt.Overloaded as error:
            assert error.retry_safe


assert "payload" in typing.get_type_hints(zt.Peer.request)
trio.run(main, size, {"unit": b"B"})
