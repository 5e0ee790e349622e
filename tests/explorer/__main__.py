"""Runs scenarios again for each scheduler step and disturbance, and checks the guarantees."""

from __future__ import annotations

import argparse
import itertools
import math
import re
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import closing

from tests.explorer.backends import BACKENDS
from tests.explorer.scenarios import SCENARIOS
from tests.explorer.schedule import Schedule, regressions
from tests.explorer.worker import Outcome, Worker

COMMAND = "python -m tests.explorer"
REPLAYS = 200


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    add = parser.add_argument
    add("scenarios", nargs="*", metavar="SCENARIO", help=f"default: {', '.join(SCENARIOS)}")
    add("--backend", choices=BACKENDS, help="default: all")
    add("--limits", choices=("default", "tiny"), help="default: both")
    add("--only", default="", metavar="REGEX", help="only disturbances that match")
    add("--seed", type=int, default=0)
    add("--runs", type=int, default=5, help="per scenario, backend and limits; 0 for all")
    add("--minutes", type=float, help="continue with the next seeds for this long")
    add("--patience", type=float, default=10, help="idle seconds after which a run has hung")
    add("--replay", type=Schedule.parse, metavar="SCHEDULE", help="repeat one, and trace its fault")
    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"no scenario is called {unknown.pop()}: choose from {', '.join(SCENARIOS)}")
    return options


def undisturbed(options: argparse.Namespace) -> Iterator[Schedule]:
    for seed in itertools.count(options.seed) if options.minutes else [options.seed]:
        for name in options.scenarios or SCENARIOS:
            for backend, limits in itertools.product(SCENARIOS[name].backends, ("default", "tiny")):
                if options.backend in {None, backend} and options.limits in {None, limits}:
                    yield Schedule(name, backend, limits, seed)


def known(worker: Worker, options: argparse.Namespace) -> Iterator[tuple[Schedule, Outcome]]:
    """Run the schedules that have found a fault, unless the options ask for something else."""
    if options.scenarios or options.backend or options.limits or options.only:
        return
    for original in regressions():
        if original.backend in SCENARIOS[original.scenario].backends:
            for schedule in original.nearby():
                yield schedule, (outcome := worker.execute(schedule))
                if outcome.faults:
                    break


def explore(
    worker: Worker, plain: Schedule, options: argparse.Namespace
) -> Iterator[tuple[Schedule, Outcome]]:
    """Run a scenario once to learn its steps and disturbances, and then disturbed."""
    yield plain, (first := worker.execute(plain))
    names = [name for name in first.disturbances if re.search(options.only, name)]
    hanging = set()  # Each further hang of the same disturbance would only cost time.
    for schedule in itertools.islice(plain.disturbed(names, first.steps), options.runs or None):
        if not hanging.intersection(schedule.names):
            yield schedule, (outcome := worker.execute(schedule))
            hanging.update(schedule.names if outcome.has_hung else ())


def search(worker: Worker, options: argparse.Namespace) -> bool:
    began, runs, found = time.monotonic(), 0, set()
    end = began + 60 * (options.minutes or math.inf)
    plains = itertools.takewhile(lambda _: time.monotonic() < end, undisturbed(options))
    sampled = (run for one in plains for run in explore(worker, one, options))
    try:
        for schedule, outcome in itertools.chain(known(worker, options), sampled):
            runs += 1
            for fault in outcome.faults:
                if (key := (schedule.scenario, re.sub(r"\d+", "", fault))) not in found:
                    found.add(key)
                    print(f"{key[0]}: {fault}\n  {COMMAND} --replay {schedule}", flush=True)
    finally:
        print(f"{runs} runs in {time.monotonic() - began:.0f} s, {len(found)} distinct faults")
    return bool(found)


def replay(worker: Worker, schedule: Schedule) -> bool:
    """Repeat a schedule until it fails: sockets and threads make the steps vary a little."""
    for attempt in range(1, REPLAYS + 1):
        if (outcome := worker.execute(schedule)).faults:
            print(*outcome.trace, f"attempt {attempt}:", *dict.fromkeys(outcome.faults), sep="\n")
            return True
    print(f"no fault in {REPLAYS} attempts")
    return False


if __name__ == "__main__":
    chosen = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # A hung worker must not stay behind.
    with closing(Worker(SCENARIOS, chosen.patience, traces=bool(chosen.replay))) as started:
        sys.exit(replay(started, chosen.replay) if chosen.replay else search(started, chosen))
