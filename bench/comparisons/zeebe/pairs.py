"""Two nodes of a real Zeebe, one of which calls the other."""

from __future__ import annotations

import json
from pathlib import Path

from comparisons.contenders.processes import TLS, Stage
from comparisons.contenders.protocol import CONNECT, EVERY_WORK, Sample
from comparisons.windows import CALLS_FOR_P99_MIN, WARM_UP_SHARE
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.processes import Role

INTEROP = Path("target/interop")
CLUSTER = "zeebe-cluster"
HEAP = "-Xmx1g"
_WARM_UP_STEP_S = 3.0
_WARM_UP_STEPS_MAX = 200
_COMPILING_SHARE_MAX = 0.03
"""A workload is warm once both JIT compilers together take less than this share of a step."""
PATIENCE_S = 60.0


class ZeebeNode(Role):
    """A JVM that runs the Zeebe peer of tests/interop, controlled by one-line commands."""

    def __init__(self, name: str, scratch: Path, core: int, tls: tuple[str, str] | None) -> None:
        arguments = [CLUSTER, "none", *(tls or ())]
        command = [java(), HEAP, "--enable-native-access=ALL-UNNAMED", "-cp", _classes()]
        errors = scratch / f"zeebe-{name}.err"
        super().__init__(f"Zeebe ({name})", [*command, "ZeebePeer", *arguments], errors, core=core)
        self.address = self._expect("ready")

    def do(self, *words: object) -> str:
        """Send a command and return its result. Raises BenchError if it fails."""
        self.say(" ".join(map(str, words)))
        return self._expect("ok")

    def _expect(self, expected: str) -> str:
        line = self.line(PATIENCE_S)
        word, _, rest = line.partition(" ")
        if word != expected:
            raise BenchError(f"{self.title} says {line!r}")
        return rest


def java() -> str:
    """The `java` that `make interop` found. Raises BenchError with the reason if it found none."""
    found, missing = INTEROP / "java", INTEROP / "missing"
    if found.exists():
        return found.read_text().strip()
    reason = missing.read_text().strip() if missing.exists() else "run make interop"
    raise BenchError(f"there is no real Zeebe to measure: {reason}")


def _classes() -> str:
    return f"{INTEROP / 'classes'}:{INTEROP / 'jars'}/*"


class RealPair:
    """A client and a server JVM with Zeebe's own messaging. Call `warm_up` before measuring."""

    def __init__(self, stage: Stage, security: str) -> None:
        files = (str(stage.secured.chain_path), str(stage.secured.key_path))
        tls = files if security == TLS else None
        self._server = ZeebeNode(f"{security} server", stage.folder, stage.server_core, tls)
        self._client = ZeebeNode(f"{security} client", stage.folder, stage.client_core, tls)

    def warm_up(self, works: list[str]) -> float:
        """Run each workload until the JIT compilers are idle, and return the seconds taken.

        They share the measured cores, and their time depends on the machine. There are two passes,
        because a new workload deoptimises code that was compiled for the earlier ones.
        """
        return sum(self._run_until_compiled(work) for work in works * 2)

    def _run_until_compiled(self, work: str) -> float:
        for steps in range(1, _WARM_UP_STEPS_MAX + 1):
            before = self._compilation_seconds()
            self._run(work, _WARM_UP_STEP_S)
            if self._compilation_seconds() - before < _COMPILING_SHARE_MAX * _WARM_UP_STEP_S:
                return steps * _WARM_UP_STEP_S
        raise BenchError(f"Zeebe's JVMs do not finish compiling for {work}: use an idle machine")

    def _compilation_seconds(self) -> float:
        return sum(int(node.do("compilation_ms")) for node in (self._client, self._server)) / 1e3

    def measure(self, work: str, seconds: float) -> Sample:
        """Measure a workload in closed loop for `seconds`, after a short warm-up."""
        self._run(work, seconds * WARM_UP_SHARE)
        return self._run(work, seconds)

    def _run(self, work: str, seconds: float) -> Sample:
        workload = EVERY_WORK[work]
        way = "fresh" if work == CONNECT else "pooled"
        loop = (workload.payload_bytes, workload.callers, max(1, round(seconds * 1e3)), way)
        found = json.loads(self._client.do("measure", self._server.address, *loop))
        if found["count"] < CALLS_FOR_P99_MIN:
            found["p99_us"] = None
        return Sample(payload_bytes=found["count"] * workload.payload_bytes, **found)

    def close(self) -> None:
        """Terminate both JVMs."""
        self._client.close()
        self._server.close()
