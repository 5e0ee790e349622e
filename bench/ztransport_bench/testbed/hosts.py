"""Maps the roles of a run (generator, proxy, gateway, broker) to the `Agent` of each one's host."""

from __future__ import annotations

from dataclasses import dataclass, replace

from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan.variants import Variant
from ztransport_bench.plan.workloads import Profile
from ztransport_bench.proxies import Tool
from ztransport_bench.testbed.agent import Agent

__all__ = ["HostLost", "Hosts"]


class HostLost(BenchError):
    """A host no longer responds, so the run cannot continue."""


@dataclass(frozen=True, slots=True)
class Hosts:
    """The `Agent` (process manager) of each role's host.

    In a variant with two proxies, the client's proxy runs on the load generator's host.
    """

    generators: tuple[Agent, ...]
    proxy: Agent
    gateway: Agent
    broker: Agent
    is_local: bool = False

    @classmethod
    def local(cls, first_port: int = 0) -> Hosts:
        """Run all roles on this machine, with a single agent."""
        agent = Agent(first_port=first_port)
        return cls((agent,), agent, agent, agent, is_local=True)

    @property
    def all(self) -> list[Agent]:
        """All agents, without duplicates."""
        return list(dict.fromkeys((*self.generators, self.proxy, self.gateway, self.broker)))

    def roles(self, agent: Agent) -> list[str]:
        """List the roles, such as "broker", that run on this agent's host."""
        runs_here = {
            "generator": agent in self.generators,
            "proxy": agent is self.proxy,
            "gateway": agent is self.gateway,
            "broker": agent is self.broker,
        }
        return [role for role, is_here in runs_here.items() if is_here]

    def share_machines(self) -> None:
        """Divide the cores among Dask workers that turn out to run on the same machine."""
        machines = {agent: agent.describe()["machine_id"] or agent.name for agent in self.all}
        for agent, machine in machines.items():
            generators = [other for other in self.generators if machines[other] == machine]
            number = generators.index(agent) if agent in generators else 0
            agent.share_machine(max(1, len(generators)), number)

    def checked(self, profile: Profile) -> Profile:
        """Try the user's payload function and handler once, before anything is measured.

        The returned profile records a hash of that code, and the handler's event loop and running
        time.
        """
        work = profile.custom
        if work is None or profile.is_checked:
            return profile
        work, samples = self.generators[0].check_bodies(work)
        if work.handler is not None:
            work = self.broker.check_handler(work, samples)
        return replace(profile, custom=work, is_checked=True)

    def tools(self) -> dict[str, Tool]:
        """Return the proxies that are installed on both the server's and all clients' hosts."""
        tools, _ = self.proxy.proxies()
        for agent in self.generators:
            client_tools, _ = agent.proxies()
            tools = {name: tool for name, tool in tools.items() if name in client_tools}
        return tools

    def missing(self, variant: Variant) -> str | None:
        """Explain why a variant's proxy cannot run; None if it can."""
        agents = [self.proxy]
        if variant.encrypts_between_proxies:
            agents += self.generators
        if variant.has_sidecars:
            agents += [self.gateway, self.broker]
        for agent in agents:
            _, reasons = agent.proxies()
            if reason := reasons.get(str(variant.proxy)):
                return reason if self.is_local else f"{agent.name}: {reason}"
        return None
