"""Add roots to the list of all roots that were ever public. No line is ever removed.

It always adds those of the locked release of webpki-roots. Name other releases, as in `1.0.9`, to
add roots that were listed only between two updates. Name PEM files to add the roots of other
programs; the head of the list says where to get them.
"""

from __future__ import annotations

import ast
import hashlib
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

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


def line_start(key: bytes, name: bytes) -> str:
    """Return the hashes of a root's key and name, each in DER without the outer tag and length."""
    return " ".join(hashlib.sha256(part).hexdigest() for part in (key, name))


def crate_roots(source: str) -> Iterator[tuple[str, str]]:
    """Yield the hashes and the label of each root in a release of webpki-roots."""
    anchors = ANCHOR.findall(source)
    if not anchors or len(anchors) != source.count("TrustAnchor {"):
        sys.exit("webpki-roots has changed the form of its source: adapt ANCHOR in this script")
    for label, name, key in anchors:
        yield line_start(ast.literal_eval(key), ast.literal_eval(name)), label


def content(der: bytes) -> bytes:
    """Remove the tag and the length from a value in DER."""
    length_bytes = der[1] - 0x80 if der[1] > 0x80 else 0
    return der[2 + length_bytes :]


def file_roots(path: Path) -> Iterator[tuple[str, str]]:
    """Yield the hashes and the label of each root in a PEM file."""
    try:
        roots = x509.load_pem_x509_certificates(path.read_bytes())
    except ValueError as error:
        print(f"{path} is left out: {error}", file=sys.stderr)
        return
    for root in roots:
        key = root.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        names = root.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        label = str(names[-1].value) if names else root.subject.rfc4514_string()
        yield line_start(content(key), content(root.subject.public_bytes())), label.strip()


def add(roots: Iterable[tuple[str, str]]) -> None:
    """Append the roots that the list lacks."""
    listed = FILE.read_text(encoding="utf-8")
    for hashes, label in roots:
        if hashes not in listed:
            listed += f"{hashes} {label}\n"
    FILE.write_text(listed, encoding="utf-8")


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        is_file = argument.endswith(".pem")
        add(file_roots(Path(argument)) if is_file else crate_roots(source_of(argument)))
    add(crate_roots(source_in(ROOT, "--locked")))
