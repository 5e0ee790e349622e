"""Programs that follow the manual of 0.17.0 keep working.

They check results, exception types, JSON keys and exit codes, and no wording. Change one only by an
upgrade step of the changelog.
"""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

PROGRAMS = sorted(Path(__file__).parent.glob("programs/*.py"))
SETTINGS = ("ZTRANSPORT_", "ZEEBE_", "CAMUNDA_")
TIMEOUT_S = 240
COSTLY = {
    *("advice_and_states", "decision_as_data", "gate_for_a_change", "library_that_got_slower"),
    *("limit_on_rejections", "load_within_a_budget", "own_server", "sizes_and_charts"),
    *("three_brokers", "where_the_time_went", "workers_and_log"),
    *("duration_and_check", "rejections_in_pytest"),
}
"""The programs that run the benchmark, except `own_benchmark`."""


@pytest.mark.slow
@pytest.mark.sample(*({path.stem for path in PROGRAMS} - COSTLY))
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: path.stem)
def test_a_program_that_follows_the_manual_succeeds(program, tmp_path_factory):
    variables = {name: one for name, one in os.environ.items() if not name.startswith(SETTINGS)}
    variables["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), variables["PATH"]])
    log = tmp_path_factory.mktemp("log") / "output"
    with log.open("w") as output:
        process = subprocess.Popen(
            [sys.executable, program],
            cwd=tmp_path_factory.mktemp("program"),
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    with suppress(subprocess.TimeoutExpired):
        process.wait(TIMEOUT_S)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)  # Also ends the program's child processes.
    assert process.wait() == 0, log.read_text(errors="replace")
