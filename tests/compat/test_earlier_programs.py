"""Import paths, limits and extras that earlier programs use."""

import dataclasses
import importlib
import subprocess
import sys
import tomllib

import pytest

import ztransport as zt
import ztransport_bench
from tests.support import tree
from tests.support.backends import TrioBackend, pair
from ztransport._compat.moved import MOVED

IGNORED = [
    "request_window_bytes",
    "subject_window_bytes",
    "stream_window_bytes",
    "assembly_bytes_max",
]
EFFECTIVE = {
    "assembly_grace_ms": 0,
    "assembly_bytes_per_second_min": 0,
    "output_bytes_high": 0,
    "output_bytes_low": 1 << 30,
    "overhead_burst": 0,
    "overhead_per_second": 0,
    "unknown_ids_max": 0,
    "write_stall_ms": 0,
    "redial_base_ms": 0,
    "redial_cap_ms": 0,
}
"""Limits of earlier releases that still take effect, each with an out-of-range value."""

REEXPORTED = {
    "ztransport.edge.authentication": "FORWARDED_MAX REMEMBERED_MAX Remembered Value",
    "ztransport.edge.jobs": "FAIL STREAM",
    "ztransport.edge.role": "STREAMS_MAX",
    "ztransport.edge.signed_log": "ED25519 KEY_BYTES NOTE_BYTES_MAX PRIVATE SIGNATURE_BYTES STATE",
    "ztransport.users": "OTHERS_MAY_WRITE",
    "ztransport.zeebe_settings": "SETTINGS_BYTES_MAX",
    "ztransport_bench.analysis.bootstrap": "NOT_RESOLVED RESOLVED TOO_FEW",
    "ztransport_bench.host.processes": "HandlerError InvalidMeasurement Progress",
    "ztransport_bench.report.budget": "FAILED MEETS OVERLOADED UNSURE",
}
"""Internal names that are defined elsewhere now. Their released modules still import them."""


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_a_moved_module_is_the_same_under_its_old_path(old, new):
    assert importlib.import_module(old) is importlib.import_module(new)
    assert callable(zt.broker_info)


@pytest.mark.slow
@pytest.mark.parametrize("module", REEXPORTED)
def test_a_name_that_has_moved_is_still_in_its_released_module(module):
    assert set(REEXPORTED[module].split()) <= vars(importlib.import_module(module)).keys()


@pytest.mark.parametrize("name", ["", ".report", ".figures", ".record", ".proxies.nginx"])
def test_the_benchmark_package_is_still_importable_as_ztransport_dot_bench(name):
    old = importlib.import_module(f"ztransport.bench{name}")
    assert old is importlib.import_module(f"ztransport_bench{name}")
    assert zt.bench is ztransport_bench


@pytest.mark.slow
def test_a_deprecated_report_function_loads_from_a_pickle_in_a_new_process():
    pickles = [b"cztransport_bench._compat.report\nratio\n.", b"cztransport_bench.report\nratio\n."]
    done = python("-c", f"import pickle; print(len(set(map(pickle.loads, {pickles}))))")
    assert done.stdout == "1\n", done.stderr


def test_an_unknown_module_of_the_benchmark_is_not_found():
    with pytest.raises(ModuleNotFoundError, match="ztransport.bench.nothing"):
        importlib.import_module("ztransport.bench.nothing")


@pytest.mark.slow
def test_importing_the_benchmark_when_it_is_missing_explains_how_to_install_it():
    done = python(
        "-c", "import sys; sys.modules['ztransport_bench'] = None; import ztransport.bench"
    )
    assert "`pip install . ./bench`" in done.stderr


@pytest.mark.slow
def test_python_dash_m_ztransport_runs_the_command():
    assert python("-m", "ztransport", "--version").stdout == f"ztransport {zt.__version__}\n"


@pytest.mark.parametrize("name", IGNORED)
def test_a_deprecated_limit_warns_and_has_no_effect(name):
    with pytest.warns(DeprecationWarning, match=f"{name} .* connection_bytes_max") as caught:
        limits = zt.Limits(**{name: 1})
    assert [warning.filename for warning in caught] == [__file__]
    assert dataclasses.replace(limits) == zt.Limits()


@pytest.mark.parametrize(("name", "value"), EFFECTIVE.items())
async def test_limits_kept_from_earlier_releases_still_reject_out_of_range_values(name, value):
    with pytest.raises(zt.ConfigurationError, match=name):
        async with zt.open_node(
            None, cluster="c", node_id="n", tls=None, limits=zt.Limits(**{name: value})
        ):
            pass


async def test_a_small_output_bytes_high_limit_makes_send_nowait_refuse_sooner():
    async def accepted(limits):
        async with (
            pair(TrioBackend()) as (server, _),
            zt.open_node(
                None, cluster=server.cluster, node_id="sender", tls=None, limits=limits
            ) as sender,
        ):
            server.handle("s", lambda _: None)
            peer = await sender.connect(server.address)
            for count in range(100):
                try:
                    peer.send_nowait("s", bytes(100))
                except zt.WouldBlock:
                    return count
            return 100

    small = zt.Limits(output_bytes_high=1_000, output_bytes_low=100)
    assert await accepted(small) < await accepted(zt.Limits())


def test_legacy_extras_exist_and_do_not_depend_on_a_ztransport_package():
    extras = tomllib.loads(tree.text_of("pyproject.toml"))["project"]["optional-dependencies"]
    assert all("ztransport" not in " ".join(extras[name]) for name in ("certs", "cli", "proxies"))
