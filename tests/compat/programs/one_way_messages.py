"""Meters send readings under Trio to a collector that is slower than they are."""

import trio

import ztransport as zt
from ztransport.testing import loopback_cluster

WINDOW = 256


async def main():
    limits = zt.Limits(subject_window_count=WINDOW)
    async with loopback_cluster(["collector", "meter"], limits=limits) as (collector, meter):
        peer = await meter.connect(collector.address)
        async with collector.subscribe("power") as power, collector.subscribe("alarm") as alarms:
            for number in range(WINDOW):
                peer.send_nowait("power", b"%d" % number, metadata={"unit": b"W"})
            try:
                peer.send_nowait("power", b"dropped")
                raise AssertionError("a full window takes a message")
            except zt.WouldBlock:
                pass
            try:
                await peer.send("power", b"never sent", timeout=0.1)
                raise AssertionError("a full window takes a message")
            except zt.DeadlineExceeded:
                pass

            await peer.send("alarm", b"fuse")  # other subjects go on
            assert (await anext(alarms)).payload == b"fuse"
            first = await anext(power)
            assert (first.payload, first.subject, first.peer.node_id) == (b"0", "power", "meter")
            assert first.metadata == {"unit": b"W"}

            readings = [first.payload]
            async with trio.open_nursery() as tasks:
                tasks.start_soon(
                    peer.send_many, "power", (b"%d" % number for number in range(WINDOW, 2000))
                )
                async for batch in power.batches():
                    readings += [message.payload for message in batch]
                    if len(readings) >= 2000:
                        break
            assert readings == [b"%d" % number for number in range(2000)]

            await peer.send("alarm", b"last words")
            assert await anext(alarms.payloads()) == [b"last words"]
            assert await meter.drain(30) is True
            counted = meter.statistics()
            assert (counted.sent.sends.messages, counted.unconfirmed) == (2002, 0)
            assert collector.statistics().unroutable == 0


trio.run(main)
