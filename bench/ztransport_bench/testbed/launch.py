"""Starts a variant's processes on their hosts, from the brokers towards the load generators."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from itertools import pairwise

from ztransport_bench.plan.targets import GRPC
from ztransport_bench.plan.topology import Host, Process
from ztransport_bench.plan.variants import REFERENCE, Variant
from ztransport_bench.plan.workloads import Entry
from ztransport_bench.testbed.agent import Agent
from ztransport_bench.testbed.hosts import Hosts
from ztransport_bench.testbed.stack import Endpoint

Routes = dict[str, Endpoint]
"""The address to dial for each entry, "broker" or "gateway"."""


@dataclass(frozen=True, slots=True)
class Launch:
    """One start of a variant. If `tapped`, each hop passes a relay on the host that dials it."""

    hosts: Hosts
    variant: Variant
    tapped: bool = False

    def entries(self, wanted: Collection[Entry]) -> list[Entry]:
        """Return the servers that the load generator dials, given those of the run's workloads."""
        if self.variant.is_cluster:
            return ["gateway"]
        is_direct = self.variant == REFERENCE or self.variant.protocol == GRPC
        return ["broker"] if is_direct else sorted(wanted)

    def begin_brokers(self, entry: Entry) -> None:
        """Begin the start-up of the brokers, for which `run` then waits."""
        public = self._are_brokers_public(entry)
        self.hosts.broker.launch_broker(self.variant, entry, public=public, tapped=self.tapped)

    def run(self, wanted: Collection[Entry], rtt_s: float) -> None:
        """Start all processes, and aim the load generators at them."""
        hosts = self.hosts
        variant = self.variant
        routes: Routes = {}
        for entry in self.entries(wanted):
            path = variant.path(entry)
            routes |= self._start_on(hosts.gateway, "gateway", path, {entry: self.brokers(entry)})
        # All paths of a variant begin alike, and share their proxies.
        routes = self._start_on(hosts.proxy, "proxy", path, routes)
        for agent in hosts.generators:
            client_routes = agent.start_delay(variant, routes, rtt_s) if rtt_s else routes
            client_routes = self._start_on(agent, "generator", path, client_routes)
            agent.aim(variant, self._tap(agent, path[0], client_routes))

    def brokers(self, entry: Entry) -> Endpoint:
        """Start the brokers behind an entry unless one can be shared, and return their address."""
        agent = self.hosts.broker
        if entry == "broker" and self.hosts.is_local:
            shared = agent.share_broker(self.variant)
            if shared:
                return shared
        public = self._are_brokers_public(entry)
        return agent.start_brokers(self.variant, entry, public=public, tapped=self.tapped)

    def _start_on(self, agent: Agent, host: Host, path: list[Process], routes: Routes) -> Routes:
        """Start one host's part of a path in front of `routes`, and return the new routes."""
        for process, callee in reversed([*pairwise(path)]):
            if process.role.host == host:
                upstreams = self._tap(agent, callee, routes)
                public = self._is_public(path, process)
                routes = agent.start_in_front(self.variant, process, upstreams, public=public)
        return routes

    def _tap(self, agent: Agent, callee: Process, routes: Routes) -> Routes:
        if not self.tapped:
            return routes
        return {
            entry: agent.start_tap(self.variant, callee.role.title, upstream)
            for entry, upstream in routes.items()
        }

    def _are_brokers_public(self, entry: Entry) -> bool:
        return self._is_public(self.variant.path(entry), self.variant.brokers(entry)[0].entry)

    def _is_public(self, path: list[Process], process: Process) -> bool:
        """Whether another host dials a process."""
        position = path.index(process)
        caller: Host = path[position - 1].role.host if position > 0 else "generator"
        return self._agents(caller) != self._agents(process.role.host)

    def _agents(self, host: Host) -> tuple[Agent, ...]:
        return self.hosts.generators if host == "generator" else (getattr(self.hosts, host),)
