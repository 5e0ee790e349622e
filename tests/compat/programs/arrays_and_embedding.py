"""Buffers and parts on a node and a stream that are opened without a block."""

import array
import asyncio
import errno

import ztransport as zt


async def reverse(stream):
    while (parts := await stream.receive_parts(bytes_max=1 << 24)) is not None:
        await stream.send_parts(parts[::-1])


async def main():
    node = await zt.open_node("127.0.0.1:0", cluster="lab", node_id="a", tls=None)
    node.handle("echo", lambda message: message.payload)
    node.handle_stream("reverse", reverse)
    try:
        await zt.open_node(node.address, cluster="lab", node_id="b", tls=None)
        raise AssertionError("a port is used twice")
    except OSError as error:
        assert error.errno == errno.EADDRINUSE

    peer = await node.connect(node.address)
    numbers = array.array("d", range(1000))
    assert await peer.request("echo", numbers, timeout=60) == numbers.tobytes()
    node.stop_listening()

    stream = await peer.open_stream("reverse")
    large = bytes(range(256)) * 24_000
    await stream.send_parts([b"", numbers, large])
    parts = await stream.receive_parts(allocate=lambda size: memoryview(bytearray(size)))
    assert [bytes(part) for part in parts] == [large, numbers.tobytes(), b""]
    await stream.send_parts([numbers])
    try:
        await stream.receive_parts(bytes_max=100)
        raise AssertionError("a limit is passed over")
    except zt.LimitExceeded:
        assert stream.is_closed
    stream.close()
    await node.aclose()


asyncio.run(main())
