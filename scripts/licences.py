"""Write THIRD-PARTY-LICENSES.txt: the licences of the Rust crates that the wheels contain.

With `--check` it writes nothing, and fails if the file is out of date.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
FILE = ROOT / "THIRD-PARTY-LICENSES.txt"
SHIPPED = ("--package=ztransport-py", "--package=ztransport-load")
TARGETS = ("--target=x86_64-unknown-linux-gnu", "--target=aarch64-unknown-linux-gnu")
LICENCE_FILE = re.compile("licen[cs]e|copying|copyright|notice", re.IGNORECASE)
HEAD = """\
The wheels of ztransport and ztransport-bench contain the Rust crates named below, and Rust's
standard library (MIT OR Apache-2.0). The text of Apache-2.0 is in the file LICENSE. Python
dependencies are installed separately, with their own licences. `make lock` writes this file.

The list of public roots, rust/tls/src/anchors/public_roots.txt in the source distribution,
is derived from all releases of webpki-roots, and so from Mozilla's CA Certificate Program. It is
under the Mozilla Public License 2.0 (https://mozilla.org/MPL/2.0/), and in part under the
CDLA-Permissive-2.0 below. Its roots of Microsoft, Apple, Android and Java come from the Trust
Stores Observatory (MIT, Copyright (c) 2025 Alban Diquet).
"""


def cargo(*arguments: str) -> str:
    """The output of a Cargo command."""
    return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=ROOT, text=True)


def linked() -> Iterator[dict[str, Any]]:
    """The metadata of each third-party crate whose code is in a wheel."""
    edges = "--edges=normal,no-proc-macro"
    lines = cargo("tree", *SHIPPED, *TARGETS, edges, "--prefix=none").splitlines()
    names = {tuple(line.split()[:2]) for line in lines}
    for package in json.loads(cargo("metadata", "--format-version=1"))["packages"]:
        if package["source"] and (package["name"], f"v{package['version']}") in names:
            yield package


def texts(package: dict[str, Any]) -> list[str]:
    """Read a crate's licence files, including vendored code's, but not copies of Apache-2.0."""
    folder = Path(package["manifest_path"]).parent
    files = [path for path in folder.rglob("*") if LICENCE_FILE.match(path.name) and path.is_file()]
    if not files and "Apache-2.0" not in package["license"]:
        sys.exit(f"{package['name']} has no licence file: ask its authors for one, or replace it")
    own = sorted(path for path in files if "apache" not in path.name.lower())
    return [path.read_text(encoding="utf-8", errors="replace") for path in own] or ["See LICENSE."]


def notices() -> str:
    """Build the file's text: each distinct licence once, under the crates that use it."""
    crates: dict[str, set[str]] = {}
    for package in linked():
        for text in texts(package):
            tidy = "\n".join(line.rstrip() for line in text.splitlines()).strip("\n")
            crates.setdefault(tidy, set()).add(f"{package['name']} ({package['license']})")
    sections = ("\n".join([*sorted(names), "", text]) for text, names in crates.items())
    return f"\n{'=' * 100}\n".join([HEAD, *(f"{section}\n" for section in sorted(sections))])


if __name__ == "__main__":
    if "--check" not in sys.argv:
        FILE.write_text(notices(), encoding="utf-8")
    elif FILE.read_text(encoding="utf-8") != notices():
        sys.exit(f"{FILE.name} is out of date: run `python3 scripts/licences.py` and commit it")
