"""Add the roots of webpki-roots to the list of all roots that were ever public.

Without arguments it adds those of the locked release. Name other releases, as in `1.0.9`, to add
roots that were listed only between two updates. No line is ever removed.
"""

from __future__ import annotations

import ast
import hashlib
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
FILE = ROOT / "rust/tls/src/anchors/public_roots.txt"
MANIFEST = """\
package = {{ name = "roots", version = "0.0.0", edition = "2021" }}
lib = {{ path = "lib.rs" }}
dependencies = {{ webpki-roots = "={version}" }}
"""
BYTES = r'(?:Der::from_slice\()?(b".*")\)?,\n'
ANCHOR = re.compile(
    rf'\* Label: "(.*)"\n(?s:.*?) subject: {BYTES} +(?:spki|subject_public_key_info): {BYTES}'
)


def source_in(project: Path, *options: str) -> str:
    """Return the source of the release of webpki-roots on which a Cargo project depends."""
    command = ["cargo", "metadata", "--quiet", "--format-version=1", *options]
    packages = json.loads(subprocess.check_output(command, cwd=project))["packages"]
    manifests = [found["manifest_path"] for found in packages if found["name"] == "webpki-roots"]
    # One release only re-exports its successor, which Cargo lists after it.
    return Path(manifests[-1]).with_name("src").joinpath("lib.rs").read_text(encoding="utf-8")


def source_of(version: str) -> str:
    """Fetch a release of webpki-roots, without building it, and return its source."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "Cargo.toml").write_text(MANIFEST.format(version=version))
        return source_in(Path(folder))


def roots(source: str) -> Iterator[tuple[str, str]]:
    """Yield the hashes of each root's key and name, and the root's label."""
    anchors = ANCHOR.findall(source)
    if not anchors or len(anchors) != source.count("TrustAnchor {"):
        sys.exit("webpki-roots has changed the form of its source: adapt ANCHOR in this script")
    for label, name, key in anchors:
        hashes = (hashlib.sha256(ast.literal_eval(text)).hexdigest() for text in (key, name))
        yield " ".join(hashes), label


def add(source: str) -> None:
    """Append the roots of a release that the list lacks."""
    listed = FILE.read_text(encoding="utf-8")
    for hashes, label in roots(source):
        if hashes not in listed:
            listed += f"{hashes} {label}\n"
    FILE.write_text(listed, encoding="utf-8")


if __name__ == "__main__":
    for release in sys.argv[1:]:
        add(source_of(release))
    add(source_in(ROOT, "--locked"))
