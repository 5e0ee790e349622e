"""Run the model-based test with seed after seed: ``python -m tests.delivery_model``."""

import argparse
import itertools
import logging
import sys
import time
import traceback

from tests.delivery_model import machine
from tests.delivery_model.backends import BACKENDS

EXAMPLES = 25


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=1, help="0 runs one seed (default: 1)")
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    arguments = parser.parse_args()
    logging.disable()
    end, findings = time.monotonic() + 60 * arguments.minutes, 0
    for seed in itertools.count(arguments.seed):
        backend = machine.pick(list(BACKENDS), seed)
        try:
            machine.run(backend, seed, EXAMPLES)
        except Exception:
            findings += 1
            print(f"seed {seed} ({backend}):", traceback.format_exc(-4), flush=True)
        if time.monotonic() >= end:
            break
    print(f"seeds {arguments.seed} to {seed}, {EXAMPLES} examples each: {findings} findings")
    return findings > 0


sys.exit(main())
