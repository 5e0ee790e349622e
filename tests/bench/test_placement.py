"""Each proxy gets a core of its own where there are cores to spare."""

import pytest

from ztransport_bench.host.placement import assigned


def single(core):
    return {core}


def paired(core):
    """Return a core's hardware threads on a machine where n and n + 4 are siblings."""
    return {core % 4, core % 4 + 4}


@pytest.mark.parametrize(
    ("usable", "siblings", "quota", "cores"),
    [
        ([3], single, None, (3, 3, 3, 3)),
        ([0, 1], single, None, (0, 1, 1, 0)),
        ([0, 1, 2], single, None, (0, 1, 2, 0)),
        (range(16), single, None, (0, 1, 2, 3)),
        (range(8), paired, None, (0, 1, 2, 3)),
        ([0, 1, 4, 5], paired, None, (0, 1, 1, 0)),
        ([0, 4], paired, None, (0, 4, 4, 0)),
        (range(16), single, 0.5, (0, 1, 1, 0)),
        (range(16), single, 2.9, (0, 1, 1, 0)),
        (range(16), single, 3.0, (0, 1, 2, 0)),
    ],
)
def test_proxies_get_the_spare_physical_cores(usable, siblings, quota, cores):
    (found,) = assigned(list(usable), siblings, quota)
    roles = ("generator", "broker", "server_proxy", "client_proxy")
    assert tuple(found[role] for role in roles) == cores


def test_generators_on_one_machine_get_cores_of_their_own_before_proxies_do():
    first, second = assigned([0, 1, 2, 3], single, generators=2)
    assert (first["generator"], second["generator"], second["client_proxy"]) == (0, 2, 2)
    assert first["server_proxy"] == second["server_proxy"] == 3
