"""The site builds without a broken link, and its API reference has every public name."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import ztransport as zt

DOCS = Path(__file__).parents[2] / "docs"
ALIASES = {"Reject"}


def build(source: Path, site: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "sphinx", "--quiet", "--fail-on-warning", "--keep-going"]
    return subprocess.run(
        [*command, *options, str(source), str(site)], capture_output=True, text=True, check=False
    )


@pytest.mark.slow
def test_the_site_builds_without_a_warning(tmp_path: Path) -> None:
    ran = build(DOCS, tmp_path)
    assert ran.returncode == 0, ran.stderr
    # A built-in type must not link to a field of the same name.
    page = (tmp_path / "reference/api/peers.html").read_text(encoding="utf-8")
    assert not re.findall(r'title="ztransport[\w.]*\.(?:bytes|float|int|list|str)"', page)


LINKS = {
    "Peer.request": "Peer.request",
    "await peer.request(…)": "Peer.request",
    "zt.Rejected": "Rejected",
    "Rejected": "Rejected",
    "ztransport.pubsub.subscribe": "pubsub.subscribe",
    "request": None,
    "grpc.server": None,
}

REFERENCE = """
API
===

.. autoclass:: ztransport.Peer
   :members: request
.. autoexception:: ztransport.Rejected
.. autofunction:: ztransport.pubsub.subscribe
.. autofunction:: ztransport.grpc.server

`ztransport.Peer.reqest`, `bytes` and `trio.Nursery`.
"""


@pytest.mark.slow
def test_inline_code_links_to_the_api_and_only_our_own_unknown_names_fail(tmp_path: Path) -> None:
    (tmp_path / "index.md").write_text("# Page\n\n" + " ".join(f"`{code}`" for code in LINKS))
    (tmp_path / "api.rst").write_text(REFERENCE)
    ran = build(tmp_path, tmp_path / "site", "--conf-dir", str(DOCS))
    unresolved = set(re.findall(r"reference target not found: (\S+)", ran.stderr))
    assert ran.returncode != 0
    assert unresolved & {"ztransport.Peer.reqest", "bytes", "trio.Nursery"} == {
        "ztransport.Peer.reqest"
    }
    page = (tmp_path / "site/index.html").read_text(encoding="utf-8")
    targets = re.findall(r'href="api\.html#ztransport\.([\w.]+)"', page)
    assert targets == list(filter(None, LINKS.values()))


def test_the_api_reference_documents_every_public_name() -> None:
    pages = "".join(page.read_text(encoding="utf-8") for page in DOCS.glob("reference/api/*.rst"))
    named = set(
        re.findall(r"^\.\. (?:auto\w+|py:type):: (?:ztransport\.)?(\w+)", pages, re.MULTILINE)
    )
    assert not set(zt.__all__) - named - ALIASES
