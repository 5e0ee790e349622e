"""The comparisons with HTTP and with safe mode: their processes and tables."""

import re
import socket

import psutil
import pytest

from comparisons.contenders import plan, protocol, published
from comparisons.contenders.__main__ import ENVIRONMENT
from comparisons.contenders.processes import TLS, Cell, open_stage
from comparisons.contenders.protocol import Sample
from tests.support.tree import ROOT

WORKS = (*protocol.AGAINST_HTTP, *protocol.IN_BATCHES, *protocol.WAITING, *protocol.WAKING)


def measured(changed):
    """Return a run of `WORKS` in which each cell is alike, except for those in `changed`."""
    cells = plan.cells([*plan.OURS, *plan.PEERS, *plan.BASELINES], WORKS)
    return {cell: sample() for cell in cells if cell.security == TLS} | changed


def sample(rate=100, server_us=10, client_us=5, p50_us=40):
    return [Sample(rate, 0, 1.0, rate * client_us / 1e6, rate * server_us / 1e6, p50_us)]


def rows(text):
    return re.sub(r" \[.*?\]| (?= )", "", text).splitlines()


@pytest.mark.slow
@pytest.mark.parametrize("contender", plan.HTTP)
def test_an_http_server_has_our_cipher_suite_and_keeps_a_connection_for_each_caller(contender):
    if plan.version_of(contender, ROOT / ENVIRONMENT) is None:
        pytest.skip("`make compare NAME=contenders` installs it")
    cell = Cell(contender, protocol.QUERY_CALLERS)
    with open_stage(others=ROOT / ENVIRONMENT) as stage, stage.opened([cell], 1) as measure:
        server = stage._server(cell)

        def clients():
            measure(cell, 0.1)
            return {one.raddr for one in psutil.Process(server.pid).net_connections() if one.raddr}

        first, second = clients(), clients()
        with (
            socket.create_connection((stage.secured.host, stage._port_of(server))) as plain,
            stage.secured.client_context().wrap_socket(plain, server_hostname="localhost") as tls,
        ):
            assert protocol.negotiated_by_ssl(tls) == "TLSv1.3 TLS_AES_128_GCM_SHA256"
    assert first <= second
    assert 1 < len(second) < 2 * 64


@pytest.mark.slow
def test_only_the_contender_in_safe_mode_gets_its_variable_on_both_sides(monkeypatch):
    monkeypatch.delenv("ZTRANSPORT_SAFE_MODE", raising=False)
    cells = [Cell(name, protocol.MANY) for name in ("zt-trio", "zt-trio-safe")]
    with open_stage() as stage, stage.opened(cells, 1):
        roles = [role for cell in cells for role in (stage._server(cell), stage._driver(cell, 0))]
        found = [psutil.Process(role.pid).environ().get("ZTRANSPORT_SAFE_MODE") for role in roles]
    assert found == [None, None, "1", "1"]


def test_the_http_table_has_each_servers_rate_latency_and_cpu_time():
    found = measured({Cell("aiohttp", protocol.QUERY_CALLERS): sample(20, 70, p50_us=300)})
    assert rows(published.http(found))[6:10] == [
        "| waits for a query, 64 in flight | **ztransport** on Trio | 100 | 40 | 10 |",
        "| | **ztransport** on uvloop | 100 | 40 | 10 |",
        "| | uvicorn | 100 | 40 | 10 |",
        "| | aiohttp | 20 | 300 | 70 |",
    ]


def test_safe_mode_stands_beside_the_default_for_servers_and_for_a_client():
    changed = {
        Cell("zt-trio-safe", protocol.MANY): sample(server_us=30),
        Cell("zt-uvloop-safe", protocol.ASYNC): sample(client_us=8),
    }
    table = rows(published.handlers(measured(changed)))
    assert table[0].endswith("| Trio | Trio, safe mode | uvloop | uvloop, safe mode |")
    assert "| `def` | 10 | 30 | 10 | 10 |" in table
    assert "| a client with 64 callers | 5.0 | 5.0 | 5.0 | 8.0 |" in table
