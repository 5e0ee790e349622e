"""An edge without TLS allows the many pending handshakes of a proxy's bursts."""

import pytest

import ztransport as zt
from tests.support.edges import cluster
from tests.support.scripted_http2 import Request, scripted
from tests.support.upstreams import edge
from ztransport.cli._node import node_table
from ztransport.cli._server import SERVER
from ztransport.cli._settings import Settings
from ztransport.cli.edge import _edge_arguments

WITH_TLS = {"streams_max": 16_384}
PLAINTEXT = WITH_TLS | {"handshakes_max": 8_192, "handshakes_per_source_max": 8_192}


async def test_both_kinds_of_edge_allow_8192_pending_plaintext_handshakes():
    with scripted(Request.echo) as (address, _):
        async with edge(address) as (one, _), cluster() as (_, other, _):
            assert one.node._limits == other.node._limits == zt.Limits(**PLAINTEXT)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"plaintext": True}, PLAINTEXT),
        ({"plaintext": True, "handshakes_max": "2048"}, PLAINTEXT | {"handshakes_max": 2_048}),
        ({"certificate_chain": "chain.pem", "private_key": "key.pem"}, WITH_TLS),
    ],
)
def test_the_command_has_an_edges_default_for_each_limit_that_is_not_given(options, expected):
    settings = Settings([*SERVER, *node_table("edge")], options)
    assert _edge_arguments(settings)["limits"] == zt.Limits(**expected)
