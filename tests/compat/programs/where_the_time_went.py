"""`--before` lends ignored files to a revision, and after "dearer" a script reads both profiles."""

import json
import pstats
import subprocess
from pathlib import Path


def command(words, *codes):
    done = subprocess.run(words.split(), capture_output=True, text=True, timeout=220)
    assert done.returncode in (codes or [0]), (words, done.returncode, done.stdout + done.stderr)
    return done.stdout


SHOP = """
import time
from pathlib import Path
import _version

PASSWORD = Path(".env").read_text()

def add_tax():
    end = time.thread_time() + {}
    while time.thread_time() < end:
        sum(range(5000))

def handle(message):
    add_tax()
    return _version.VERSION
"""
Path("shop.py").write_text(SHOP.format(0))
Path("_version.py").write_text("VERSION = b'1'\n")
Path(".env").write_text("example-secret")
Path(".gitignore").write_text(".env\n_version.py\n")
command("git init")
command("git add shop.py .gitignore")
command(
    "git -c user.name=shop -c user.email=ci@shop.example -c commit.gpgsign=false commit -m first"
)
Path("shop.py").write_text(SHOP.format(0.002))

short = "--rate 50 --connections 1 --in-flight 2 --blocks 6 --seconds 0.4"
said = command(
    f"ztransport bench run --handler shop:handle --before HEAD --directory r {short}", 0, 3
)
assert all(name in said for name in ("add_tax", ".env", "_version.py")), said
assert not any(b"example-secret" in file.read_bytes() for file in Path("r").rglob("*.*"))

pair = json.loads(Path("r/manifest.json").read_text(encoding="utf-8"))["pair"]
assert sorted(pair["lent_files"]) == [".env", "_version.py"] and pair["profile"]["is_saved"], pair
grown = pair["profile"]["grown"][0]
assert (grown["name"], grown["file"], grown["line"]) == ("add_tax", "shop.py", 8), grown
old, new = (
    pstats.Stats(f"{side}/profile.pstats").get_stats_profile().func_profiles
    for side in ("r/before", "r")
)
assert new["add_tax"].cumtime > 3 * old["add_tax"].cumtime
