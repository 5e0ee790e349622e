"""A subscriber keeps its name behind gateways, and only a gateway may subscribe for another."""

import pytest

import ztransport as zt
from tests.support import roles
from tests.support.servers import PLAINTEXT, running_server
from tests.support.tls import config
from tests.support.waiting import until
from ztransport.pubsub import publish, subscribe

BOUND_IDS = {"node_identities": {"*": "{node_id}.example"}}


@pytest.fixture
def named(authority):
    def settings(name, **rules):
        tls = config(authority.issue([f"{name}.example", "127.0.0.1"]), **rules)
        return {"cluster": roles.CLUSTER, "node_id": name, "tls": tls, "drain_timeout": 0}

    return settings


async def may_claim(peer, name=b"billing"):
    try:
        metadata = {"subscriber_node_id": name}
        async with peer.open_stream("subscribe", b"orders", metadata=metadata) as stream:
            await anext(stream)
    except zt.NotAuthorized as error:
        assert error.retry_safe  # noqa: PT017
        assert "list it in the setting gateways" in error.text  # noqa: PT017
        return False
    return True


async def test_subscribers_behind_two_gateways_have_their_own_offsets():
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address) as inner,
        roles.gateway(inner.node.address, node_id="outer") as outer,
    ):
        for name in ("billing", "audit"):
            async with roles.client(outer.node.address, name) as peer, subscribe(peer, "orders"):
                pass
        (queue,) = broker.topics
        await until(lambda: not queue.subscribers_count)
        assert (await roles.lags(broker)).keys() == {"billing", "audit"}


@pytest.mark.parametrize(
    ("rules", "gateways", "is_trusted"),
    [
        ({}, [], True),
        ({}, ["other"], False),
        (BOUND_IDS, [], False),
        ({**BOUND_IDS, "allowed_identities": ["!old.example"]}, [], False),
        ({**BOUND_IDS, "allowed_identities": ["**"]}, [], False),
        ({**BOUND_IDS, "allowed_identities": ["gate-1.example"]}, [], False),
        ({**BOUND_IDS, "allowed_identities": ["*.example"]}, [], False),
        ({**BOUND_IDS, "allowed_identities": ["gate-1.example"]}, ["gate-1"], True),
        (BOUND_IDS, ["gate-1"], True),
        (BOUND_IDS, ["other", "gate-*"], True),
        (BOUND_IDS, ["gate"], False),
    ],
)
async def test_a_broker_accepts_anothers_name_only_from_a_gateway(
    named, rules, gateways, is_trusted, caplog
):
    async with (
        roles.broker(gateways=gateways, **named("b0", **rules)) as broker,
        zt.open_node(None, **named("gate-1")) as node,
    ):
        peer = await node.connect(broker.node.address)
        assert await may_claim(peer) == is_trusted
        assert await may_claim(peer, b"billing#gate-1") == is_trusted
        assert await may_claim(peer, b"gate-1")
        assert await may_claim(peer, b"gate-1#mailer")
    assert caplog.messages == []


async def test_a_node_id_cannot_spell_the_name_of_anothers_subscriber():
    async with (
        roles.broker(gateways=["gate"]) as broker,
        roles.client(broker.node.address, "billing#mailer") as peer,
    ):
        with pytest.raises(zt.NotAuthorized, match="node id must not contain '#'"):
            await anext(await peer.open_stream("subscribe", b"orders"))


@pytest.mark.parametrize("grants", [[], ["*.example"]])
@pytest.mark.parametrize("gateways", [[], ["intern"]])
async def test_a_gateway_that_binds_node_ids_forwards_only_the_names_of_listed_ones(
    named, grants, gateways
):
    gate = named("gate", allowed_identities=grants, **BOUND_IDS)
    async with (
        roles.broker(gateways=["gate"], **named("b0", **BOUND_IDS)) as broker,
        roles.gateway(broker.node.address, gateways=gateways, **gate) as gateway,
        zt.open_node(None, **named("intern")) as intern,
    ):
        peer = await intern.connect(gateway.node.address)
        assert await may_claim(peer) == bool(gateways)
        assert await may_claim(peer, b"intern#mailer")
        async with subscribe(peer, "parcels") as parcels:
            await publish(peer, "parcels", b"tea")
            assert (await anext(parcels)).payload == b"tea"


@pytest.mark.parametrize("gateways", ["gate-*", [""], [7], None])
async def test_gateways_must_be_a_list_of_names(gateways):
    with pytest.raises(zt.ConfigurationError, match="must be a list of node ids"):
        async with roles.broker(gateways=gateways):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("role", ["broker", "gateway"])
async def test_the_commands_take_gateways_from_a_variable(role, monkeypatch):
    monkeypatch.setenv("ZTRANSPORT_GATEWAY", "gate-*")
    async with roles.broker() as broker:
        options = ("--broker", broker.node.address) if role == "gateway" else ()
        async with running_server(role, *PLAINTEXT, *options) as (_, announced):
            for name in ("gate-1", "intern"):
                async with roles.client(announced["address"], name) as peer:
                    assert await may_claim(peer) == (name == "gate-1")


@pytest.mark.parametrize("partitions", [0, 4_097])
async def test_a_gateway_does_not_start_with_partitions_that_no_broker_has(partitions):
    with pytest.raises(zt.ConfigurationError, match="at most 4096"):
        async with roles.gateway("unix:/nowhere", partitions=partitions):
            pass
