"""Starts, verifies, measures and restarts the processes of all variants, on all hosts."""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Self

from ztransport_bench.analysis import histograms, validity
from ztransport_bench.host import cpu, tls_settings
from ztransport_bench.host.errors import BenchError, HandlerError, InvalidMeasurement
from ztransport_bench.host.placement import placement
from ztransport_bench.plan.payloads import Bodies
from ztransport_bench.plan.targets import GRPC
from ztransport_bench.plan.variants import EDGE, REFERENCE, Variant
from ztransport_bench.plan.workloads import Entry, Workload
from ztransport_bench.run import edge, refusals
from ztransport_bench.run.agent import Agent
from ztransport_bench.run.driver import Asked, Measured, Refused, merged
from ztransport_bench.run.hosts import HostLost, Hosts
from ztransport_bench.run.stack import BACKEND, Endpoint, Stack

__all__ = ["Outcome", "Session"]

PROBE_S = 0.05
PROBE_BYTES = 128
TARGET_CALLS, TARGET_S = 3, 2.0
"""Checking an external target takes up to `TARGET_CALLS` sequential calls, which must start within
`TARGET_S` seconds.
"""


@dataclass(frozen=True, slots=True)
class Outcome:
    """One measurement's result, or None if it failed, and any process failures (`mishaps`)."""

    generation: int
    measured: Measured | None
    mishaps: tuple[str, ...] = ()


class Session:
    """A context manager that owns all processes of a run, and stops them on exit."""

    def __init__(
        self,
        variants: list[Variant],
        entries: Collection[Entry],
        hosts: Hosts | None = None,
        *,
        work: Workload | None = None,
        cipher_suite: str | None = None,
        rtt_s: float = 0.0,
        with_reference: bool = False,
    ) -> None:
        self._references = [REFERENCE] * with_reference
        self._recent = defaultdict[str, deque[cpu.Spent]](partial(deque, maxlen=cpu.POOLED_TICKS))
        self.variants, self._entries = list(variants), sorted(entries)
        self.hosts = hosts or Hosts.local()
        self._work, self._rtt_s = work, rtt_s
        self._suite = cipher_suite or tls_settings.CIPHER_SUITE
        self.placement = placement()
        self.generation = -1
        self.skipped: dict[str, str] = {}
        self.hops: dict[str, object] = {}
        self.round_trip_us: float | None = None
        self.target_latency_s = 0.0
        """The median latency of a single call to the slowest target."""
        self._running = set[str]()
        """The wire protocols whose variants have been started since the last restart."""

    def __enter__(self) -> Self:
        self.pems = tls_settings.new_pems()
        with ExitStack() as cleanup:
            for agent in self.hosts.all:
                cleanup.callback(_close, agent)
                agent.open(self.pems, self._suite, self._work)
            self._share_credentials()
            if self._work is not None and self._work.bodies is not None:
                for own, agent in enumerate(self.hosts.generators):
                    agent.open_bodies(self._work.bodies, len(self.hosts.generators), own)
            self._cleanup = cleanup.pop_all()
        return self

    def _share_credentials(self) -> None:
        if any(one.shape == EDGE for one in self.variants):
            credentials = edge.issued()
            for agent in self.hosts.all:
                agent.open_edge(credentials)
        for target in filter(None, (one.target for one in self.variants)):
            for agent in self.hosts.generators:
                agent.open_target(target)

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    @property
    def negotiated(self) -> dict[str, str]:
        """The TLS parameters that every encrypted hop must negotiate."""
        return {**tls_settings.NEGOTIATED, "cipher_suite": self._suite}

    def stack(self, variant: Variant) -> Stack:
        """The processes of a variant in a local run, until they are restarted."""
        return self.hosts.broker.stacks[variant.key]

    def begin(self, generation: int) -> None:
        """Start and verify every variant. One whose proxy or edge fails moves to `skipped`.

        Raises BenchError when another fails, or when none is left.
        """
        self._reset(generation)
        self._running = {one.protocol for one in self.variants}
        for variant in [one for one in self.variants if one.target is None]:
            try:
                self._start(variant)
                self.verify(variant)
            except (HostLost, HandlerError):
                raise
            except BenchError as error:
                if not variant.has_front or self.variants == [variant]:
                    raise
                self._stop(variant)
                self.variants.remove(variant)
                self.skipped[variant.key] = str(error)

    def restart(self, generation: int) -> None:
        """Stop all processes and start new ones. Raises BenchError if one fails.

        The processes for a second wire protocol start only when it is first measured, as not every
        repetition includes it.
        """
        self._reset(generation)
        self._running = set()
        self._start_all(self.variants[0].protocol)

    def _start_all(self, protocol: str) -> None:
        self._running.add(protocol)
        own = [one for one in self.variants if one.protocol == protocol and one.target is None]
        if not self.hosts.is_local or (self._work and self._work.handler):
            self._start_each(own)
            return
        # Python's imports take much of a repetition's time, so half of the servers start up in
        # parallel on the load generator's core, which is idle. That half is chosen at random to
        # avoid bias, because a process keeps the memory that it allocated on its first core.
        random.Random(self.generation).shuffle(own)
        for variant in own[::2]:
            self.hosts.broker.boot_aside(variant)
        with ThreadPoolExecutor(1) as thread:
            aside = thread.submit(self._start_each, own[::2])
            self._start_each(own[1::2])
            aside.result()

    def _start_each(self, variants: list[Variant]) -> None:
        for variant in variants:
            self._start(variant)

    def _reset(self, generation: int) -> None:
        self.generation = generation
        for agent in self.hosts.all:
            agent.reset()
        self._start_generators()
        for variant in self._references:
            self._start(variant)

    def _start_generators(self) -> None:
        for agent in self.hosts.generators:
            agent.start_generator()

    def _start(self, variant: Variant) -> None:
        """Start a variant's processes, from the broker towards the generators."""
        hosts, is_reference = self.hosts, variant == REFERENCE
        rtt_s = 0.0 if is_reference else self._rtt_s
        clients = (hosts.proxy,) if variant.has_front else hosts.generators
        entries: dict[str, Endpoint] = {
            entry: self._start_entry(variant, entry, clients) for entry in self._entries_of(variant)
        }
        public = hosts.generators != (hosts.proxy,)
        if variant.shape == EDGE:
            entries = {"broker": hosts.proxy.start_edge(variant, entries["broker"], public=public)}
        elif variant.proxy is not None:
            entries = hosts.proxy.start_proxy(variant, "server_proxy", entries, public=public)
        for agent in hosts.generators:
            own = agent.start_delay(variant, entries, rtt_s) if rtt_s else entries
            if variant.encrypts_between_proxies:
                own = agent.start_proxy(variant, "client_proxy", own, public=False)
            agent.aim(variant, own)

    def _entries_of(self, variant: Variant) -> list[Entry]:
        return ["broker"] if variant == REFERENCE or variant.protocol == GRPC else self._entries

    def _start_entry(self, variant: Variant, entry: str, clients: tuple[Agent, ...]) -> Endpoint:
        broker, gateway = self.hosts.broker, self.hosts.gateway
        if entry == "broker":
            return broker.start_server(variant, entry, None, public=clients != (broker,))
        behind = broker.start_server(variant, BACKEND, None, public=gateway is not broker)
        return gateway.start_server(variant, entry, behind, public=clients != (gateway,))

    def _stop(self, variant: Variant) -> None:
        for agent in self.hosts.all:
            agent.stop(variant)

    def verify(self, variant: Variant) -> None:
        """Check that a variant replies, and that its wire carries the required TLS parameters.

        Raises BenchError if it does not reply, and InvalidMeasurement if it negotiates other
        parameters.
        """
        for entry in self._entries_of(variant):
            self._probe(variant, entry)
        if variant.is_encrypted:
            hop = self.hosts.generators[0].capture(variant)
            found: dict[str, Any] = {name: hop[name] for name in self.negotiated}
            if found != self.negotiated:
                raise InvalidMeasurement(
                    f"{variant.name} negotiated {validity.shown(found)}, which does not compare "
                    f"with {validity.shown(self.negotiated)}: choose another --cipher or proxy"
                )
            self.hops[variant.key] = hop

    def _probe(self, variant: Variant, entry: Entry) -> None:
        work = Workload(
            name="probe", title="", pattern="request", payload_bytes=PROBE_BYTES, via=entry
        )
        try:
            result = self._measured(Asked(variant, work, None, PROBE_S, 0.0)).said
        except HostLost:
            raise
        except BenchError as error:
            self._start_generators()
            raise BenchError(f"{variant.name} does not work: {error}") from None
        if (times := histograms.decoded(result, "service")) is None:
            raise BenchError(f"{variant.name} does not work: {result['errors']}")
        self.round_trip_us = self.round_trip_us or times.value_at(0.5) / 1e3

    def check_targets(self) -> None:
        """Make a few calls to each target. Raises BenchError for the first that does not reply."""
        for variant in self.variants:
            if variant.target is None or self._work is None:
                continue
            self._start_generators()
            single = replace(self._work, connections=1, window=1)
            spec = Asked(variant, single, None, TARGET_S, 0.0, calls_max=TARGET_CALLS)
            try:
                result = self._measured(spec).said
            except Refused as error:
                cause = refusals.of_connection(str(error), is_encrypted=variant.is_encrypted)
                raise BenchError(f"{variant.target.title}: {cause}") from None
            if (times := histograms.decoded(result, "service")) is None:
                name, text = result["first_error"] or (next(iter(result["errors"])), "")
                text = refusals.without(dict(variant.target.sent(single.metadata)).values(), text)
                cause = refusals.of_call(spec.subject, name, text)
                raise BenchError(f"{variant.target.title}: {cause}")
            self.round_trip_us = self.round_trip_us or times.value_at(0.5) / 1e3
            self.target_latency_s = max(self.target_latency_s, times.value_at(0.5) / 1e9)

    def measure(self, spec: Asked) -> Outcome:
        """Take one measurement. A process that exited during it is reported and restarted.

        Raises HandlerError, HostLost, or BenchError when something cannot be restarted.
        """
        if spec.variant.protocol not in self._running and spec.variant != REFERENCE:
            self._start_all(spec.variant.protocol)
        measured, failures = None, list[str]()
        try:
            measured = self._measured(spec)
        except (HostLost, HandlerError):
            raise
        except BenchError as error:
            failures.append(str(error))
            self._start_generators()
        self.hosts.broker.raise_handler_failure()
        if ended := [one for agent in self.hosts.all if (one := agent.ended(spec.variant))]:
            self._stop(spec.variant)
            self._start(spec.variant)
        return Outcome(self.generation, measured, (*ended, *failures))

    def _measured(self, spec: Asked) -> Measured:
        generators = self.hosts.generators
        # Strip the message bodies from the request: each host already has them, and they can be
        # large.
        if spec.work.bodies is not None:
            spec = replace(spec, work=replace(spec.work, bodies=Bodies()))
        if (target := spec.variant.target) is not None:
            metadata = target.sent(spec.work.metadata)
            spec = replace(spec, work=replace(spec.work, metadata=metadata))
        for agent, part in zip(generators, spec.shared(len(generators)), strict=True):
            agent.prepare(part)
        for agent in generators:
            agent.wait_ready()
        before = self._read(spec)
        for agent in generators:
            agent.go()
        for agent in generators:
            agent.wait_end()
        for host, reading in self._read(spec).items():
            self._recent[host].append(cpu.spent(before[host], reading))
        result = merged([agent.result() for agent in generators])
        parts = [cpu.pooled(self._recent[host]) for host in before]
        return Measured(result, cpu.combined(parts, result["seconds"]), self.negotiated)

    def _read(self, spec: Asked) -> dict[str, cpu.Reading]:
        readings = {one.name: one.read(spec.variant, spec.work.via) for one in self.hosts.all}
        return {host: one for host, one in readings.items() if one is not None}


def _close(agent: Agent) -> None:
    # A lost host's processes died with it, or stop when their lease expires.
    with suppress(HostLost):
        agent.close()
