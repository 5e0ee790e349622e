"""A leader misses a quorum, passes on a replica's rejection, and takes an upload."""

import trio

import ztransport as zt

SETTINGS = {"cluster": "shop", "tls": None}


def refuse(_message):
    raise zt.Rejected(409, "stale term")


async def count_rows(stream):
    return b"%d" % len([row async for row in stream])


async def main():
    async with (
        zt.open_node("127.0.0.1:0", node_id="a", **SETTINGS) as willing,
        zt.open_node("127.0.0.1:0", node_id="b", **SETTINGS) as stale,
        zt.open_node("127.0.0.1:0", node_id="leader", **SETTINGS) as leader,
        zt.open_node(None, node_id="client", **SETTINGS) as client,
        zt.open_group(leader, [willing.address, stale.address]) as replicas,
    ):
        willing.handle("append", lambda _: b"ok")
        stale.handle("append", refuse)

        async def write(message):
            try:
                await replicas.request_all("append", message.payload, quorum=2)
            except zt.QuorumMissed as missed:
                assert not missed.retry_safe
                raise missed.results[stale.address].passed_on() from None

        leader.handle("write", write)
        leader.handle_stream("import", count_rows)
        peer = await client.connect(leader.address)
        try:
            await peer.request("write", b"order")
        except zt.Rejected as error:
            code = error.code
        assert code == 409

        async with peer.open_stream("import") as stream:
            await stream.send_many([b"row"] * 100)
            stream.finish()
            assert [reply async for reply in stream] == [b"100"]


trio.run(main)
