"""A warehouse answers requests under asyncio, directly and through a front desk."""

import asyncio

import ztransport as zt


def node(name, address="127.0.0.1:0", **more):
    return zt.open_node(address, cluster="store", node_id=name, tls=None, **more)


async def failure(call):
    try:
        await call
    except zt.Error as error:
        return error
    raise AssertionError("the call has not failed")


async def main():
    async with (
        node("warehouse", roles=("stock",)) as warehouse,
        node("desk") as desk,
        node("buyer", None) as buyer,
    ):
        begun, cancelled, kept = asyncio.Event(), asyncio.Event(), asyncio.Queue()

        @warehouse.handle("count")
        def count(message):
            if message.payload == b"gold":
                raise zt.Rejected(404, "not in stock")
            return {b"nails": b"12"}[message.payload] + message.metadata.get("unit", b"")

        @warehouse.handle("inventory")
        async def inventory(message):
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()

        def busy(message):
            raise zt.Overloaded("later")

        warehouse.handle("busy", busy)
        warehouse.handle("later", lambda message: kept.put_nowait(message.defer()))
        warehouse.handle_prefix("shelf.", lambda message: message.subject.encode())
        warehouse.handle("shelf.top", lambda message: None)

        peer = await buyer.connect(warehouse.address)
        assert peer is await buyer.connect(warehouse.address)
        assert peer is not await buyer.connect(warehouse.address, pool="second")
        assert (peer.node_id, peer.roles, peer.protocol, peer.tls) == (
            "warehouse",
            ("stock",),
            "zt/1",
            None,
        )
        assert buyer.address == ""
        assert (
            await peer.request("count", bytearray(b"nails"), metadata={"unit": b" kg"}) == b"12 kg"
        )
        assert await peer.request("shelf.7", b"") == b"shelf.7"
        assert await peer.request("shelf.top", b"") == b""

        found, refused, broken = await peer.request_many("count", [b"nails", b"gold", b"secret"])
        assert found == b"12"
        assert (type(refused), refused.code, refused.text) == (zt.Rejected, 404, "not in stock")
        assert (
            type(broken) is zt.HandlerFailure
            and not broken.retry_safe
            and "secret" not in str(broken)
        )
        assert type(await failure(peer.request("unknown", b""))) is zt.NoHandler
        assert await peer.request("shelf.8", bytes(4 << 20), timeout=60) == b"shelf.8"
        assert type(await failure(peer.request("count", bytes((4 << 20) + 1)))) is zt.LimitExceeded

        call = asyncio.create_task(peer.request("inventory", b"", timeout=None))
        await begun.wait()
        call.cancel()
        await cancelled.wait()
        late = await failure(peer.request("inventory", b"", timeout=0.1))
        assert isinstance(late, zt.DeadlineExceeded) and isinstance(late, TimeoutError)

        call = asyncio.create_task(peer.request("later", b""))
        (await kept.get()).send(b"at last")
        assert await call == b"at last"

        behind = await desk.connect(warehouse.address)

        @desk.handle("nested")
        async def nested(message):
            try:
                return await behind.request("busy", b"")
            except zt.Error as error:
                raise error.passed_on() if message.payload else error from None

        desk.handle("count", lambda message: message.forward(behind))
        front = await buyer.connect(desk.address)
        assert await front.request("count", b"nails") == b"12"
        for payload, is_safe in (b"", False), (b"pass it on", True):
            error = await failure(front.request("nested", payload))
            assert (type(error), error.retry_safe) == (zt.Overloaded, is_safe)
        assert warehouse.statistics().handler_failures == 1

        async with zt.open_node(None, cluster="other", node_id="stranger", tls=None) as stranger:
            assert type(await failure(stranger.connect(warehouse.address))) is zt.WrongCluster


asyncio.run(main())
