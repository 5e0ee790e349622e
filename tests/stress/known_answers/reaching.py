"""Checks that the load generator, the gateway and publishing are fast enough to benchmark with."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from tests.stress.known_answers.windows import cpu_us, measured, rate
from tests.support.checks import Finding
from ztransport_bench.analysis.validity import SATURATED_SHARE
from ztransport_bench.host.generator import program
from ztransport_bench.host.processes import Role, port_of
from ztransport_bench.plan import variants, workloads
from ztransport_bench.plan.variants import Variant
from ztransport_bench.plan.workloads import Workload
from ztransport_bench.run import runner
from ztransport_bench.run.driver import Asked, Measured
from ztransport_bench.run.session import Session

__all__ = ["gateway", "generator", "publishing"]

PLAIN, TLS = variants.VARIANTS["plain"], variants.VARIANTS["tls"]
MANY = workloads.workload("request-128-x64")
GENERATOR_TIMES_MIN, SCHEDULE_TIMES = 2.0, 3.0
GATEWAY_TIMES_MAX, PUBLISHED_MIN = 5.0, 250_000
WINDOWS, WINDOW_S, OPEN_S, WARM_UP_S = 7, 0.5, 1.0, 0.2
VALID_MIN = 6


@dataclass(frozen=True, slots=True)
class Server:
    """A server's port, and the processes whose CPU time counts as the server's."""

    port: int
    pids: list[int]

    def stand_in(self, session: Session) -> None:
        """Make the benchmark session measure this server in place of its broker."""
        stack = session.stack(PLAIN)
        stack.entries["broker"], stack.pids["broker"] = self.port, self.pids


def generator() -> list[Finding]:
    """Check that the load generator is much faster than the Python broker that it measures.

    It calls the broker and a null server, which only echoes, in alternating measurement windows. In
    closed loop, it must reach twice the broker's rate at the null server. In open loop, it
    must keep a schedule of three times the benchmark's rate without being the bottleneck.
    """
    with Session([PLAIN], {"broker"}) as session:
        session.restart(0)
        stack = session.stack(PLAIN)
        broker = Server(stack.entries["broker"], stack.pids["broker"])
        with _null_server(session.placement["broker"]) as null:
            print("the generator's maximum rate, closed loop")
            rates = _closed_rates(session, {"broker": broker, "null": null})
            null.stand_in(session)
            print("the generator's maximum rate, open loop")
            sent = SCHEDULE_TIMES * MANY.rate_share * median(rates["broker"])
            asked = Asked(PLAIN, MANY, sent, OPEN_S, WARM_UP_S)
            found = [measured(session.measure(asked)) for _ in range(WINDOWS)]
    return [_closed_finding(rates), _open_finding(asked, found)]


def _closed_rates(session: Session, servers: dict[str, Server]) -> dict[str, list[float]]:
    """Return each server's maximum messages per second, for several measurement windows."""
    rates: dict[str, list[float]] = {name: [] for name in servers}
    for _ in range(WINDOWS):
        for name, server in servers.items():
            server.stand_in(session)
            asked = Asked(PLAIN, MANY, None, WINDOW_S, WARM_UP_S)
            rates[name].append(rate(measured(session.measure(asked))))
    return rates


def _closed_finding(rates: dict[str, list[float]]) -> Finding:
    pairs = zip(rates["null"], rates["broker"], strict=True)
    times = median(null / broker for null, broker in pairs)
    shown = (
        f"{times:.1f} × ({median(rates['null']):,.0f} of {median(rates['broker']):,.0f} a second)"
    )
    what = "generator's rate at a null server over that at the broker, closed loop × 64"
    met = times >= GENERATOR_TIMES_MIN
    return Finding(what, shown, f"at least {GENERATOR_TIMES_MIN:g} ×", met, {"rates": rates})


def _open_finding(asked: Asked, found: list[Measured]) -> Finding:
    faults = [runner.faults(asked, one) + _saturated(one) for one in found]
    valid, reasons = faults.count([]), sorted({reason for one in faults for reason in one})
    busy = median(one.spent.generator_busy_share for one in found)
    shown = f"{valid} of {WINDOWS} windows valid at {median(map(rate, found)):,.0f} a second"
    figures: dict[str, object] = {"rate": asked.rate, "busy_share": busy, "faults": faults}
    return Finding(
        "generator at a null server, open loop at 3 × the benchmark's rate",
        "; ".join([f"{shown}, its core {busy:.0%} busy", *reasons[:1]]),
        f"at least {VALID_MIN} valid",
        valid >= VALID_MIN,
        figures,
    )


def _saturated(one: Measured) -> list[str]:
    return ["generator saturated"] if one.spent.generator_busy_share > SATURATED_SHARE else []


@contextmanager
def _null_server(core: int) -> Iterator[Server]:
    command = [program(), "null", "--listen", "127.0.0.1:0"]
    role = Role("null server", command, Path(os.devnull), core=core)
    try:
        yield Server(port_of(role.answer()["address"]), role.pids)
    finally:
        role.close()


def gateway() -> list[Finding]:
    """Compare the CPU time of calls through the gateway with that of direct calls to the broker."""
    direct, through = MANY, workloads.workload("gateway-128-x64")
    findings = []
    with Session([PLAIN, TLS], {"broker", "gateway"}) as session:
        session.restart(0)
        for variant in (PLAIN, TLS):
            print(f"the gateway, {variant.name}")
            costs = _costs(session, variant, [direct, through])
            times = median(b / a for a, b in zip(*costs.values(), strict=True))
            shown = (
                f"{times:.2f} × ({' → '.join(f'{median(own):.2f} µs' for own in costs.values())})"
            )
            what = f"client – gateway – broker to the direct call, CPU per message, {variant.name}"
            bound, met = f"at most {GATEWAY_TIMES_MAX:g} ×", times <= GATEWAY_TIMES_MAX
            findings.append(Finding(what, shown, bound, met, {"cpu_us": costs}))
    return findings


def _costs(session: Session, variant: Variant, works: list[Workload]) -> dict[str, list[float]]:
    """Return each workload's CPU µs per message, for several measurement windows."""
    costs: dict[str, list[float]] = {work.name: [] for work in works}
    for _ in range(WINDOWS):
        for work in works:
            one = measured(session.measure(Asked(variant, work, None, WINDOW_S, WARM_UP_S)))
            costs[work.name].append(cpu_us(one))
    return costs


def publishing() -> list[Finding]:
    """Measure the maximum rate of publishing through the broker to one subscriber, with TLS."""
    work, found = workloads.workload("publish-128-to-1"), list[float]()
    with Session([TLS], {"broker"}) as session:
        session.restart(0)
        for number in range(WINDOWS):
            print(f"publishing: window {number + 1}/{WINDOWS}")
            asked = Asked(TLS, work, None, WINDOW_S, WARM_UP_S, seed=number)
            found.append(rate(measured(session.measure(asked))))
    shown = f"{median(found):,.0f} a second"
    what = "publish 128 B through the broker to one subscriber, TLS"
    bar = f"at least {PUBLISHED_MIN:,}"
    return [Finding(what, shown, bar, median(found) >= PUBLISHED_MIN, {"rates": found})]
