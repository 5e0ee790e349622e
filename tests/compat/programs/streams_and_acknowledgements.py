"""A writer resumes after the last acknowledged line when its archive fails."""

import asyncio

import ztransport as zt

LINES = [b"line %d" % number for number in range(100)]


async def main():
    stored, failures = [], [30, 70]

    async def store(stream):
        assert (stream.payload, stream.metadata) == (b"diary", {"year": b"2026"})
        async for line in stream:
            if failures and len(stored) == failures[0]:
                raise zt.Rejected(failures.pop(0), "the disk is full")
            stored.append(line)

    async def store_in_batches(stream):
        taken = 0
        async for batch in stream.batches(hold=True):
            taken += len(batch)
            stream.acknowledge(min(taken, 60))
        await stream.send(b"%d" % taken)
        await stream.wait_draining()

    async def follow(stream):
        await stream.send_many(LINES[:3])
        await stream.wait_draining()
        await stream.send(b"closing")

    async with (
        zt.open_node("127.0.0.1:0", cluster="c", node_id="archive", tls=None) as archive,
        zt.open_node(None, cluster="c", node_id="writer", tls=None) as writer,
    ):
        archive.handle_stream("store", store)
        archive.handle_stream("batches", store_in_batches)
        archive.handle_stream_prefix("follow.", follow)
        peer = await writer.connect(archive.address)

        done, resumed = 0, []
        while done < len(LINES):
            stream = peer.open_stream("store", b"diary", metadata={"year": b"2026"}, timeout=10)
            try:
                async with stream:
                    await stream.send_many(LINES[done:])
                    await stream.finish()
                    await stream.acknowledged(stream.sent_count)
            except zt.Rejected as error:
                resumed.append((error.code, done + stream.acknowledged_count))
            done += stream.acknowledged_count
        assert stored == LINES
        assert resumed == [(30, 30), (70, 70)]

        counts = []
        async with peer.open_stream("batches") as stream:
            with stream.on_acknowledged(counts.append):
                await stream.send_many(LINES)
                stream.finish()
                assert await anext(stream) == b"100"
                await stream.acknowledged(60)
                await asyncio.sleep(0.1)
            assert (stream.sent_count, stream.acknowledged_count, counts[-1]) == (100, 60, 60)

        async with peer.open_stream("follow.diary") as stream:
            assert [await anext(stream) for _ in range(3)] == LINES[:3]
            shutdown = asyncio.create_task(archive.drain(30))
            assert [line async for line in stream] == [b"closing"]
        assert await shutdown is True


asyncio.run(main())
