"""ztransport from Rust to Rust, using rust/load: the upper bound without Python."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable

from comparisons.contenders import blocking
from comparisons.contenders.protocol import WORKS, Config, Sample, in_windows
from comparisons.windows import CALLS_FOR_P99_MIN
from ztransport_bench.host import environment, generator


class RustToRust:
    """Runs the Rust load generator as both server and client."""

    def serve(self, config: Config, ready: Callable[[int], None]) -> None:  # noqa: ARG002
        """Replace this process with the Rust server, which prints its own address."""
        command = [generator.program(), "serve", "--listen", f"{config.host}:0"]
        if config.chain_path is not None and config.key_path is not None:
            command += ["--cert", config.chain_path, "--key", config.key_path]
        os.execv(command[0], [*command, *_spin(config)])

    def drive(self, config: Config) -> Sample:
        """Run the Rust client once for each measurement. Compiled code needs no warm-up."""

        async def measure(seconds: float, _warm_up_s: float) -> Sample:
            return self._window(config, seconds)

        return blocking.finish(in_windows(config, measure))

    def _window(self, config: Config, seconds: float) -> Sample:
        command = [generator.program(), "drive", "--connect", f"{config.host}:{config.port}"]
        command += ["--work", config.work, "--seconds", str(seconds), *_spin(config)]
        if config.trust_path is not None:
            command += ["--trust", config.trust_path]
        before = environment.cpu_ns(config.server_pids[0])
        done = subprocess.run(command, check=False, capture_output=True, text=True)
        if done.returncode:
            sys.exit(done.stderr.strip())
        result = json.loads(done.stdout)
        calls = result["count"] if WORKS[config.work].callers else 0
        return Sample(
            count=result["count"],
            payload_bytes=result["bytes"],
            seconds=result["seconds"],
            client_cpu_s=result["cpu_us"] / 1e6,
            server_cpu_s=(environment.cpu_ns(config.server_pids[0]) - before) / 1e9,
            p50_us=result["p50_us"] if calls else None,
            p99_us=result["p99_us"] if calls >= CALLS_FOR_P99_MIN else None,
        )


def _spin(config: Config) -> list[str]:
    return ["--spin"] if config.idle == "spin" else []


CONTENDER = RustToRust()
