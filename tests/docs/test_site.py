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


@pytest.mark.slow
def test_the_site_builds_without_a_warning(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "sphinx", "--quiet", "--fail-on-warning", "--keep-going"]
    ran = subprocess.run(
        [*command, str(DOCS), str(tmp_path)], capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr


def test_the_api_reference_documents_every_public_name() -> None:
    pages = "".join(page.read_text(encoding="utf-8") for page in DOCS.glob("reference/api/*.rst"))
    named = set(
        re.findall(r"^\.\. (?:auto\w+|py:type):: (?:ztransport\.)?(\w+)", pages, re.MULTILINE)
    )
    assert not set(zt.__all__) - named - ALIASES
