"""Keep only open-source parts in the interop build, and list them with their licences.

`licences.py OUT` runs between Maven and javac (scripts/interop.sh). It moves the usable parts out
of `OUT/maven` and lists them in `OUT/licences.md`. Of Zeebe's sources it extracts the files whose
header names the Apache License 2.0, and reads only the header of the others. A library needs an
open-source licence in its POM.
"""

from __future__ import annotations

import sys
import xml.etree.ElementTree as ET
import zipfile
from pathlib import Path

HEADER_BYTES_MAX = 4096
APACHE = b"Licensed under the Apache License, Version 2.0"
VENDOR = "io/camunda"
"""Zeebe's Maven group. Its POMs name the Apache License even for jars with other licences."""
SPDX = {
    "3-Clause BSD License": "BSD-3-Clause",
    "Apache 2.0": "Apache-2.0",
    "Apache License, Version 2.0": "Apache-2.0",
    "Apache-2.0": "Apache-2.0",
    "MIT License": "MIT",
    "The Apache License, Version 2.0": "Apache-2.0",
    "The Apache Software License, Version 2.0": "Apache-2.0",
    "The MIT License": "MIT",
}
"""The allowed licences: their names in POMs, and their SPDX identifiers."""

Row = tuple[str, str, str]


class NotAllowedError(Exception):
    """A library's licence is missing or not allowed."""


def is_apache(start: bytes) -> bool:
    """Whether the text above a file's package line names the Apache License and no other."""
    header, package, _ = start.partition(b"\npackage ")
    return bool(package) and APACHE in header and header.count(b"icensed under the") == 1


def unpack(jar: Path, folder: Path) -> Row:
    """Extract a source jar's Apache-licensed files, and return its row for the licence list."""
    usable = []
    with zipfile.ZipFile(jar) as archive:
        names = [name for name in archive.namelist() if name.endswith(".java")]
        for name in names:
            with archive.open(name) as file:
                if is_apache(file.read(HEADER_BYTES_MAX)):
                    usable.append(name)
        archive.extractall(folder, usable)
    evidence = f"the header of each of {len(usable)} files; {len(names) - len(usable)} are left out"
    return f"sources of {folder.name}", "Apache-2.0", evidence


def licences(pom: Path, repository: Path) -> list[str]:
    """Return the licences that a POM names, or else its nearest parent that names any."""
    project = ET.parse(pom).getroot()
    names = [name.text or "" for name in project.iterfind("{*}licenses/{*}license/{*}name")]
    parent = project.find("{*}parent")
    if names or parent is None:
        return names
    fields = ("groupId", "artifactId", "version")
    group, artifact, version = (parent.findtext(f"{{*}}{field}", "") for field in fields)
    folder = repository / group.replace(".", "/") / artifact / version
    return licences(folder / f"{artifact}-{version}.pom", repository)


def check_library(jar: Path, repository: Path) -> Row:
    """Return a library's row for the licence list. Raises NotAllowedError if it may not be used."""
    (origin,) = (found.parent for found in repository.rglob(jar.name))
    if origin.is_relative_to(repository / VENDOR):
        raise NotAllowedError(f"{jar.name}: not all of it is open source. Take its sources.")
    (pom,) = origin.glob("*.pom")
    names = licences(pom, repository)
    if not names or not SPDX.keys() >= set(names):
        raise NotAllowedError(f"{jar.name}: its licence is not allowed: {names or 'none named'}")
    return jar.name, " and ".join(SPDX[name] for name in names), "its POM"


def collect(out: Path) -> list[Row]:
    """Move the usable libraries and sources out of `OUT/maven`, and return a row for each."""
    rows = [("programs and stand-ins in tests/interop", "Apache-2.0", "LICENSE")]
    (out / "jars").mkdir()
    for jar in sorted((out / "maven" / "jars").iterdir()):
        if jar.name.endswith("-sources.jar"):
            rows.append(unpack(jar, out / "sources" / jar.name.removesuffix("-sources.jar")))
        else:
            rows.append(check_library(jar, out / "maven" / "repository"))
            jar.rename(out / "jars" / jar.name)
    return rows


def main() -> None:
    """Write licences.md, or exit with an error if a library is not allowed."""
    out = Path(sys.argv[1])
    try:
        rows = collect(out)
    except NotAllowedError as error:
        sys.exit(f"interop: {error}")
    lines = ["| what runs | licence | evidence |", "|---|---|---|"]
    lines += [f"| {' | '.join(row)} |" for row in rows]
    (out / "licences.md").write_text("\n".join(lines) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
