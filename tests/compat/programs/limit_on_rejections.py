"""A check tolerates rejections, unless the build limits their share."""

import subprocess
from pathlib import Path


def command(words, code):
    done = subprocess.run(
        ["ztransport", "bench", *words.split()], capture_output=True, text=True, timeout=220
    )
    assert done.returncode == code, (words, done.returncode, done.stdout + done.stderr)


Path("shop.py").write_text(
    """
import itertools

import ztransport

calls = itertools.count(1)

def handle(message):
    if next(calls) % 4 == 0:
        raise ztransport.Rejected(404, "sold out")
    return message.payload
"""
)
command(
    "run --handler shop:handle --variant tls --rate 200 --p99 5s --duration 1min --directory r --check",
    0,
)
command("report r --check --rejected-max 10%", 1)
command("report r --check --rejected-max 0.5", 0)
