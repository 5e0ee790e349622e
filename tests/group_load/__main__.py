"""Measure groups and parts on this machine, and fail if a bound is missed."""

import argparse
import logging
import os
import sys
from pathlib import Path

from tests.group_load import cost, failover, memory

STEPS = {"failover": failover.run, "cost": cost.run, "memory": memory.run}

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("steps", nargs="*", help=f"any of {', '.join(STEPS)}; by default all")
parser.add_argument("--contenders", type=Path, help="the environment with nats-py and nats-server")
arguments = parser.parse_args()
if unknown := set(arguments.steps) - set(STEPS):
    parser.error(f"unknown steps: {', '.join(unknown)}")
if arguments.contenders:
    sys.path += map(str, arguments.contenders.resolve().glob("lib/python*/site-packages"))
    os.environ["PATH"] += f":{arguments.contenders.resolve()}/bin"
logging.basicConfig(level=logging.ERROR)
missed = [bound for step in arguments.steps or STEPS for bound in STEPS[step]()]
sys.exit("\n".join(f"missed: {bound}" for bound in missed) or None)
