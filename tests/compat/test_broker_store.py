"""A broker's store of each format opens whole. Never regenerate these files."""

import shutil
from contextlib import closing
from pathlib import Path

from tests.support import roles
from ztransport.pubsub import subscribe
from ztransport.topics import Topics

ORDERS = [b"tea", b"", b"\xff\x00", b"soup"]


async def test_a_store_of_the_format_1_has_its_messages_offsets_and_epoch(tmp_path):
    store = shutil.copytree(Path(__file__).with_name("broker_store_1"), tmp_path / "store")
    with closing(Topics(store, partitions=2, retention=0)) as topics:
        async with roles.broker(topics) as broker:
            assert topics.epoch.hex() == "a98217d3efa68a91"
            assert await roles.lags(broker) == {"mailer": 3, "billing": 1}
            assert topics.partition("größen".encode(), {}).read(0, 9) == [b"unread"]
            for name, start in ("mailer", 1), ("billing", 3):
                async with (
                    roles.client(broker.node.address, name) as peer,
                    subscribe(peer, "orders", partition=1) as orders,
                ):
                    deliveries = await roles.take(orders, len(ORDERS) - start)
                assert [order.payload for order in deliveries] == ORDERS[start:]
