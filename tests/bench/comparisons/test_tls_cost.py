"""What TLS adds to an echo: the plan and the table."""

import re

from comparisons.contenders import plan, published
from comparisons.contenders.processes import PLAIN, TLS, Cell
from comparisons.contenders.protocol import ECHO, ECHOES, Sample


def micros(*rounds):
    return [Sample(1000, 0, 1.0, client_cpu_s=0.5, server_cpu_s=one / 1000) for one in rounds]


def test_only_the_echoes_run_in_plaintext_by_default_and_alternate_with_tls():
    assert tuple(one for one in plan.DEFAULT_WORKS if PLAIN in plan.usual_security(one)) == ECHOES
    (scene,) = plan.scenes(plan.cells(plan.CONTENDERS, [ECHO]))
    servers = "zt-asyncio", "zt-trio", "asyncio-ssl", "trio-ssl"
    assert scene.cells == [Cell(name, ECHO, kind) for name in servers for kind in (TLS, PLAIN)]


def test_the_added_time_is_the_median_of_the_differences_within_each_round():
    found = {cell: micros(50, 50, 50) for cell in plan.cells(plan.CONTENDERS, ECHOES)}
    found[Cell("trio-ssl", ECHO, PLAIN)] = micros(20, 40, 90)
    found[Cell("trio-ssl", ECHO)] = micros(50, 80, 80)
    row = "| 128 bytes | Trio with `ssl` | 40 | 80 | 30 [-10 – 40] | 2.0 [0.9 – 2.5] |"
    assert row in re.sub(" +", " ", published.tls_cost(found))
