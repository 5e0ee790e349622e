"""Describes the conditions of a run, and the caveats that apply to its results."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence

from ztransport_bench.host.tls_settings import GROUP_TITLES
from ztransport_bench.plan.variants import AUTO, CONTROLS, GATEWAY_TLS
from ztransport_bench.record import Record, origin, processors
from ztransport_bench.record.scenario import Scenario, scenario_of
from ztransport_bench.report.format import words
from ztransport_bench.report.text import core_notes, follower_notes
from ztransport_bench.result import Result
from ztransport_bench.stats import coverage, intervals, scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import FIRST_HOP, Sweep, main_sweep
from ztransport_bench.verdict import crash_log
from ztransport_bench.verdict.judged import Decision

__all__ = ["caveats", "command", "is_emulated", "line", "notes", "processor"]

CIPHERS = {
    "TLS_AES_128_GCM_SHA256": "AES-GCM",
    "TLS_AES_256_GCM_SHA384": "AES-256-GCM",
    "TLS_CHACHA20_POLY1305_SHA256": "ChaCha20",
}
PUBLISHING = "Latency is the time from publishing to delivery."
_LOOPBACK = "Everything ran over loopback."
_ONE_CORE = "1 core for both sides"
_NO_QUOTA = "no CPU quota"
FILLER = re.compile(r"\((?:R|TM)\)| CPU\b| @.*| \d+-Core.*| Processor\b")
"""The parts of a processor's model name that do not tell it from others."""


def line(summary: Summary) -> str:
    """Summarise the network, cores, quota, processor, cipher, build and other load in one line."""
    manifest = summary.manifest
    environments = _environments(manifest)
    parts = [
        *_describe_network(manifest),
        _describe_cores(manifest),
        _describe_quota(environments),
        " + ".join(dict.fromkeys(map(processor, environments))),
        CIPHERS.get(origin.cipher_suite(manifest)),
        _unusual_key(manifest),
        "profile-guided build" if is_guided(summary) else "",
        coverage.machine(summary),
    ]
    text = ", ".join(part for part in parts if part)
    return f"{words.capitalised(text)}."


def setting(summary: Summary) -> Iterator[str]:
    """Say in sentences where a run took place, and whatever is unusual in `line`."""
    manifest = summary.manifest
    scenario = summary.scenario
    if hosts := manifest.get("hosts"):
        machines = _describe_hosts(hosts).removeprefix("on ")
        round_trip = words.duration(manifest.get("round_trip_us"))
        yield f"It ran on {machines}, with a round trip of {round_trip}."
    elif scenario.targets:
        yield "The load came from this machine."
    else:
        yield _LOOPBACK
    if scenario.emulated_rtt_s:
        yield f"A round trip of {words.duration(1e6 * scenario.emulated_rtt_s)} was emulated."
    if _describe_cores(manifest) == _ONE_CORE:
        yield "Clients and servers took turns on one core."
    if (quota := _describe_quota(_environments(manifest))) != _NO_QUOTA:
        yield f"There was a {quota.replace('quota', 'quota of')}."
    cipher = CIPHERS.get(origin.cipher_suite(manifest))
    if cipher and cipher != "AES-GCM" and not scenario.program:  # That has `tls_parameters`.
        yield f"The cipher was {cipher}."
    if (key := _unusual_key(manifest)) and not scenario.program:
        yield f"The certificate's key was {key}."


def brief_setting(summary: Summary, sweep: Sweep, scenes: Sequence[Scene]) -> list[str]:
    """Like `setting`, with the cores and the machine's state. The usual case is one sentence."""
    place, *unusual = setting(summary)
    machine = coverage.machine(summary)
    is_rough = any(scene.rough for scene in summary.scenes)  # A note says that.
    state = f"a {machine}" if machine in (coverage.QUIET, coverage.BUSY) and not is_rough else ""
    priority = "at high priority" if sweep.stated and sweep.stated.has_high_priority else ""
    one_core = core_notes.one_core(summary.manifest, sweep, scenes)
    if one_core and place == _LOOPBACK:
        where = f"{one_core} of {state}" if state else one_core
        how = f"over loopback and {priority}" if priority else "over loopback"
        return [f"{where}, {how}.", *unusual]
    return [
        place,
        *unusual,
        core_notes.sentences(summary.manifest, scenes),
        state and f"This was {state}.",
        priority and f"Latency was measured {priority}.",
    ]


def tls_parameters(manifest: Record) -> str:
    """Name the cipher, key exchange and key that all variants used; empty if none had TLS."""
    cipher = CIPHERS.get(origin.cipher_suite(manifest))
    if not cipher:
        return ""
    names = [cipher.replace("AES-GCM", "AES-128").removesuffix("-GCM")]
    if group := manifest["negotiated"].get("group"):
        names.append(GROUP_TITLES.get(group, group))
    if key := _key_title(manifest):
        names.append(f"an {key} certificate")
    return f"All TLS is 1.3, with {words.listed(names)}."


def _key_title(manifest: Record) -> str:
    """Name the certificate's key; empty if the record lacks it."""
    key: str = manifest.get("tls", {}).get("certificate", {}).get("key", "")
    return key.replace("secp256r1", "P-256")


def _unusual_key(manifest: Record) -> str:
    return _key_title(manifest) if scenario_of(manifest).key_type else ""


def exposure(summary: Summary, sweep: Sweep) -> Iterator[str]:
    """Name the variants with plaintext behind the gateway, unless the table groups them."""
    exposed = [name for name in sweep.by_choice(sweep.variants) if sweep.has_plaintext_inside(name)]
    has_groups = not summary.scenario.sizes or sweep.has_two_choices
    if exposed and not sweep.is_cluster:
        yield "Every variant has plaintext from gateway to broker: see --pattern cluster."
    elif exposed and not has_groups:
        yield f"These have plaintext from gateway to broker: {'; '.join(map(words.way, exposed))}."


def processor(environment: Record) -> str:
    """A machine's processor and architecture, in brief. A generic name gets more details."""
    model = str(environment.get("cpu_model") or "unknown processor")
    name = " ".join(FILLER.sub("", model).split())
    architecture = environment.get("architecture")
    details = [architecture] if architecture and architecture not in name else []
    is_generic = not re.search(r"\d", name)
    if is_generic:
        clock_rate = model.partition("@")[2]
        name = " ".join([name, *clock_rate.split()])
        details += processors.generation_facts(environment)
    details += processors.arm_chip(environment)
    return f"{name} ({', '.join(details)})" if details else name


def is_emulated(manifest: Record) -> bool:
    """Whether any processor of a run was emulated, so that its figures mean nothing."""
    machines = (environment.get("machine", {}) for environment in _environments(manifest))
    return any(machine.get("is_emulated") for machine in machines)


def is_guided(summary: Summary) -> bool:
    """Whether a run measured ztransport's servers, and every host had a profile-guided build."""
    if origin.server(summary.manifest) != "ztransport":
        return False
    builds = [environment.get("built_with", {}) for environment in _environments(summary.manifest)]
    return all(build.get("pgo") == "yes" for build in builds)


def command(manifest: Record) -> str:
    """Return the command that reproduces a run: with its seed, and without its directory."""
    stored = str(manifest["command"])
    if not stored.startswith("ztransport "):
        return stored
    try:
        arguments = iter(shlex.split(stored))
    except ValueError:  # the stored command was edited, and its quotes do not match
        return stored
    kept = []
    for argument in arguments:
        if not re.match(r"--(directory|seed)(=|$)", argument):
            kept.append(argument)
        elif "=" not in argument:
            next(arguments, None)  # Skip the option's value too.
    return shlex.join([*kept, "--seed", str(manifest["seed"])])


def notes(summary: Summary, decision: Decision) -> list[str]:
    """List the caveats about the machine, proxies and repetitions, the most important first."""
    return [
        *_damage_notes(summary),
        *_crash_notes(summary.manifest),
        *lost_call_notes(summary),
        *_unanswered_notes(summary),
        *follower_notes.notes(summary),
        *_event_loop_notes(summary.manifest),
        *_machine_notes(summary.manifest),
        *speed_notes(summary),
        *background_notes(summary),
        *_cold_notes(summary),
        *dict.fromkeys(_placement_notes(summary)),  # Several hosts may give the same note.
        *_proxy_notes(summary.manifest),
        *_cut_notes(summary.manifest),
        *_first_hop_notes(summary, decision),
        *_roughness_notes(summary),
        *length_notes(summary),
        *_failed_window_notes(summary),
        *_control_notes(summary),
        *_database_notes(summary),
    ]


def caveats(result: Result) -> list[str]:
    """List all caveats of a run, including damage to its result files and invalid measurements."""
    summary = result.summary
    sentences = notes(summary, result.main)
    sentences += coverage.doubts(summary)
    if summary.invalid:
        is_rough = any(scene.rough for scene in summary.scenes)
        fate = "those without errors are used" if is_rough else "left out"
        sentences.append(f"{summary.invalid} of {summary.windows} windows are invalid: {fate}.")
    return sentences


def _environments(manifest: Record) -> list[Record]:
    """Return the environment of each host, or the run's own if it had no `--hosts`."""
    hosts = manifest.get("hosts", {}).values()
    return [host["environment"] for host in hosts] or [manifest["environment"]]


def _describe_network(manifest: Record) -> Iterator[str]:
    scenario = scenario_of(manifest)
    if hosts := manifest.get("hosts"):
        yield _describe_hosts(hosts)
        yield f"round trip {words.duration(manifest.get('round_trip_us'))}"
    elif scenario.targets:
        yield "load from this machine"
    else:
        yield "on loopback"
    if scenario.emulated_rtt_s:
        yield f"{words.duration(scenario.emulated_rtt_s * 1e6)} emulated"


def _describe_hosts(hosts: Record) -> str:
    """Count the machines of `--hosts`, and their workers if some share a machine."""
    machine_count = len({host.get("machine_id") or name for name, host in hosts.items()})
    machines = f"{machine_count} hosts" if machine_count > 1 else "one machine"
    if len(hosts) > machine_count:
        return f"{len(hosts)} workers on {machines}"
    return machines if machine_count > 1 else f"on {machines}"


def _describe_cores(manifest: Record) -> str:
    """Say how many cores a run used; empty if that is unknown, or other machines took part."""
    environment = manifest["environment"]
    machine = environment.get("machine", {})
    usable = len(machine.get("cpus_usable", ())) or environment.get("cpu_count")
    if not usable or manifest.get("hosts") or scenario_of(manifest).targets:
        return ""
    if usable == 1:
        return _ONE_CORE
    used = len(_used_cores(manifest)) or 2  # Without pinning, each side counts as one core.
    unit = "SMT threads" if machine.get("smt_threads") else "cores"
    return f"{used} of {usable} {unit}" if usable > used else f"{usable} {unit}"


def _describe_quota(environments: list[Record]) -> str:
    """Name the lowest CPU quota of the machines."""
    quotas = [_cpu_quota(environment.get("machine", {})) for environment in environments]
    lowest = min((quota for quota in quotas if quota), default=None)
    return f"CPU quota {lowest:g}" if lowest else _NO_QUOTA


def _cpu_quota(machine: Record) -> float | None:
    """Return how many cores' worth of CPU time the machine's cgroup allows; None if unlimited."""
    cores: float | None = machine.get("cpu_quota")
    if cores:
        return cores
    quota, _, period = (machine.get("cgroup_cpu_max") or "max").partition(" ")
    return int(quota) / int(period) if quota.isdecimal() else None


def _used_cores(manifest_or_host: Record) -> set[int]:
    """Return the cores that a run, or one of its hosts, has pinned processes to."""
    # A manifest has the placements in its scenario, and a host has them at the top.
    placements = manifest_or_host.get("scenario", manifest_or_host)
    core_by_role = placements.get("cluster_placement") or placements.get("placement", {})
    return set(core_by_role.values())


def _damage_notes(summary: Summary) -> list[str]:
    """Name the unreadable lines of a record, which its figures lack."""
    return [summary.cut] if summary.cut else []


def speed_notes(summary: Summary) -> Iterator[str]:
    """Warn if the machine's speed changed much during the run."""
    if coverage.machine(summary) == coverage.UNSTEADY:
        yield (
            f"The machine's speed swung by a factor of {summary.swing:.1f} during the run, so the "
            "microseconds and rates may not repeat."
        )


def background_notes(summary: Summary) -> Iterator[str]:
    """Warn if the user's server worked between its windows, which short windows do not count."""
    if not summary.background_share:
        return
    text = (
        f"Background work: your server used {words.percent(summary.background_share)} of its CPU "
        "time between its windows. CPU times and throughputs from short windows leave that out."
    )
    text += follower_notes.in_background(summary)
    if "pair" in summary.manifest:
        text += " Only the CPU times that compare the two sides include it."
    if coverage.machine(summary) == coverage.BUSY:
        text += " It can also make the machine look busy."
    yield text


def _cold_notes(summary: Summary) -> Iterator[str]:
    scenario = summary.scenario
    if summary.scenes and (drifting := summary.scenes[0].drifting):
        measured = [name for name in drifting if name not in CONTROLS] or drifting
        names = words.listed([words.brief_way(name, scenario.tls_owner) for name in measured])
        yield (
            f"The run cannot tell the cost of {names}: the CPU time had not settled, so "
            f"{scenario.program} may have been measured cold. {_longer_warm_up(scenario)}"
        )
        return
    warm_ups = [scenario.settling, *scenario.warm_ups.values()]
    unsettled = [needed for needed in warm_ups if not needed.get("is_settled", True)]
    if not unsettled:
        return
    if unsettled[0]["requests"]:
        cause = "its CPU time had not settled when the warm-up ended. Give a longer --duration"
    else:
        cause = "it did not serve every request at full load, so it got no warm-up"
    yield f"{scenario.program} may have been measured cold: {cause}."


def _longer_warm_up(scenario: Scenario) -> str:
    if scenario.duration_s:
        return "Give a longer --duration, or none."
    return "A long --duration, such as 1h, leaves more time to warm it."


def _crash_notes(manifest: Record) -> Iterator[str]:
    if crashes := manifest.get("crashes"):
        opening = f"{len(crashes)} crashes, the first" if len(crashes) > 1 else "A crash:"
        yield f"{opening} {crash_log.describe_crash(crashes[0])}."
    if manifest.get("has_raised"):
        yield f"{words.capitalised(crash_log.describe_failure(manifest))}."


def lost_call_notes(summary: Summary) -> Iterator[str]:
    """Count the calls of the user's client that never returned, with those outside the windows."""
    if lost := crash_log.lost_calls(summary.manifest):
        counts = [
            f"{calls:,} with {words.way(variant, summary.scenario.tls_owner)}"
            for variant, calls in lost.items()
        ]
        yield f"Messages were lost, so their calls never returned: {words.listed(counts)}."


def _unanswered_notes(summary: Summary) -> Iterator[str]:
    if names := [words.way(name, summary.scenario.tls_owner) for name in summary.unanswered]:
        yield (
            f"No call to {words.listed(names)} was answered or acknowledged, so the figures time "
            "only your client's queue, and its messages may have been dropped."
        )


def _event_loop_notes(manifest: Record) -> Iterator[str]:
    custom = scenario_of(manifest).custom
    if not custom.get("may_need_other_loop"):
        return
    loop = custom["handler"]["loop"]
    other = "asyncio" if loop == "trio" else "trio"
    remedy = "another --pattern" if custom["pattern"] == "publish" else "--loop"
    yield (
        f"Your code ran under {loop}, but it or its libraries import {other}. If it catches the "
        f"errors of a client that needs {other}, this measured its fallback: give {remedy}."
    )


def _database_notes(summary: Summary) -> Iterator[str]:
    """Suggest that a local database made the machine busy.

    `bench doctor` cannot find that cause, because a database is idle without load. If the machine
    was already full before the run, the cause is another.
    """
    environment = summary.manifest["environment"]
    load_averages = environment.get("load_average") or [0]
    was_full = load_averages[0] >= (environment.get("cpu_count") or 1)
    has_handler = summary.scenario.custom.get("handler")
    if has_handler and coverage.machine(summary) == coverage.BUSY and not was_full:
        yield (
            "If your server uses a local database, that makes the machine busy, and its CPU time "
            "is not counted: move it to another host, or to other cores with taskset."
        )


def _placement_notes(summary: Summary) -> Iterator[str]:
    hosts = list(summary.manifest.get("hosts", {}).values())
    for manifest_or_host in hosts or [summary.manifest]:
        machine = manifest_or_host["environment"].get("machine", {})
        used = _used_cores(manifest_or_host)
        if any(len(used & set(siblings)) > 1 for siblings in machine.get("smt_threads", ())):
            yield "Client and server are SMT threads of one core, and slow each other."
        if used & set(machine.get("slow_cores", ())):
            yield "Some roles ran on the slow cores of a mixed processor."
    if summary.throttled:
        yield f"The CPU quota throttled {summary.throttled:,} of {summary.windows:,} windows."


def _machine_notes(manifest: Record) -> Iterator[str]:
    environments = _environments(manifest)
    scenario = scenario_of(manifest)
    if is_emulated(manifest):
        yield "The processor is emulated: these figures say nothing about real hardware."
    if any(map(_is_debug_build, environments)):
        yield "This is a debug build, several times slower than a release: run make build."
    has_cpu_time = not scenario.targets or scenario.has_pids or scenario.client
    if has_cpu_time and any(map(processors.hides_interrupt_time, environments)):
        yield "CPU time leaves out interrupts on this kernel, so it is too low."
    if scenario.emulated_rtt_s:
        yield "The emulated delay has no loss, bandwidth limit, TCP handshake or slow start."
    if any(map(_lacks_aes, environments)) and "AES" in origin.cipher_suite(manifest):
        yield "The processor has no AES instructions: try --cipher chacha20."


def _is_debug_build(environment: Record) -> bool:
    profile: str = environment.get("built_with", {}).get("profile", "release")
    return profile != "release"


def _lacks_aes(environment: Record) -> bool:
    return "cpu_flags" in environment and "aes" not in environment["cpu_flags"]


def _proxy_notes(manifest: Record) -> Iterator[str]:
    skipped_by_reason: dict[str, list[str]] = {}
    for variant, reason in manifest.get("skipped", {}).items():
        skipped_by_reason.setdefault(reason, []).append(variant)
    for reason, variants in skipped_by_reason.items():
        # Variants that were skipped for the same reason are named by their proxy.
        subject = variants[0] if len(variants) == 1 else words.proxy(variants[0])
        yield f"Skipped {subject}: {reason}."
    programs = manifest["programs"]
    if list(programs) == ["relay"]:
        yield "The built-in relay is a lower bound: install nginx, as bench doctor describes."
    repacks = [name for name, program in programs.items() if "repack" in program.get("version", "")]
    if repacks:
        yield f"These proxies are third-party builds from PyPI: {', '.join(repacks)}."


def _cut_notes(manifest: Record) -> Iterator[str]:
    cut = manifest.get("cut_variants", ())
    if names := [
        "mutual TLS" if name == st.MTLS else words.named(name, scenario_of(manifest).tls_owner)
        for name in cut
    ]:
        yield f"--duration left no time for {words.listed(names)}."


def _first_hop_notes(summary: Summary, decision: Decision) -> Iterator[str]:
    """Say if TLS in the gateway is advised for the first hop, although it had no rival there."""
    if "pair" in summary.manifest:  # The verdict on the change takes the place of all advice.
        return
    sweep = main_sweep(summary)
    measured = [name for name in sweep.variants if sweep.choice_of(name) == FIRST_HOP]
    if measured == [GATEWAY_TLS] and decision.first_hop:
        yield (
            "No proxy was measured for the first hop: to compare one, give "
            f"--variant {GATEWAY_TLS} --variant proxy-tls:{AUTO}."
        )


def _is_in_every_block(scene: st.Scene, scenario: Scenario) -> bool:
    """Whether a finished run measures this scene in all its blocks."""
    if scene.workload in scenario.lead:
        # In older records, the first blocks have only the closed loop of these workloads.
        return scene.rate is None
    return scene.workload not in scenario.sparse


def length_notes(summary: Summary) -> Iterator[str]:
    """Warn if the run has fewer blocks than planned, or too few for intervals."""
    scenario = summary.scenario
    scenes = [scene for scene in summary.scenes if _is_in_every_block(scene, scenario)]
    if not scenes:
        scenes = summary.scenes
    blocks = min((costs.blocks for scene in scenes for costs in scene.costs), default=0)
    planned = scenario.blocks_asked
    if summary.cut:
        yield f"Without those lines, the run is not finished: {blocks} of {planned} blocks."
    elif not summary.manifest["complete"]:
        yield f"The run is not finished: {blocks} of {planned} blocks."
    elif blocks < planned:
        yield f"The time limit ended the run after {blocks} of {planned} blocks."
    elif blocks < intervals.BLOCKS_MIN:
        yield f"Intervals and verdicts need --blocks {intervals.BLOCKS_MIN} or more."


def _roughness_notes(summary: Summary) -> Iterator[str]:
    scenes = [scene for scene in summary.scenes if scene.rough]
    if not scenes:
        return
    if all(coverage.has_late_client(summary, scene) for scene in scenes):
        yield "Rough: your client started calls late, which their latency includes."
        if coverage.machine(summary) == coverage.UNKNOWN:
            yield "Other programs may be the cause: to measure their load, give each target's pid."
    elif coverage.machine(summary) in (coverage.QUIET, coverage.UNSTEADY, coverage.UNKNOWN):
        yield f"Rough, from a disturbed window: {'; '.join(map(scene_names.title, scenes))}."
    else:
        yield "The machine was busy, so the figures are rough: see ztransport bench doctor."


def _failed_window_notes(summary: Summary) -> Iterator[str]:
    all_costs = [costs for scene in summary.scenes for costs in scene.costs]
    names = {
        words.way(costs.variant, summary.scenario.tls_owner)
        for costs in all_costs
        if costs.is_thin and not costs.rough
    }
    if names:
        yield f"Most windows failed for {'; '.join(sorted(names))}: see --verbose."


def _control_notes(summary: Summary) -> Iterator[str]:
    """Report the first difference that was found for the second control, which should have none."""
    for scene in summary.scenes:
        for comparison in scene.find(st.SECOND_CONTROL, st.SERVER_CPU):
            if comparison.is_resolved:
                size = words.percent(comparison.ratio.median - 1)
                yield f"The second control differs by {size}: distrust differences of that size."
                return
