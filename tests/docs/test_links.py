"""Links, anchors and paths in the documentation exist in a checkout."""

import functools
import re
from pathlib import Path

import pytest

from tests.support import tree
from tests.support.pages import BLOCK

DOCS = tree.ROOT / "docs"


def links_of(page: Path) -> list[tuple[Path, str]]:
    """Return the file and the anchor of each relative link of a page."""
    text = BLOCK.sub("", page.read_text(encoding="utf-8"))
    return [
        ((page.parent / path).resolve() if path else page, anchor)
        for path, anchor in re.findall(r"\]\((?!\w+:)([^)#\s]*)#?([^)\s]*)\)", text)
    ]


@functools.cache
def anchors_of(page: Path) -> set[str]:
    """Return a page's explicit anchors, and those that a git host gives its headings."""
    text = BLOCK.sub("", page.read_text(encoding="utf-8"))
    anchors = set(re.findall(r'<a id="([^"]+)"', text))
    for heading in re.findall(r"^#+ (.+)", text, re.MULTILINE):
        words = re.sub(r"\]\(.*?\)", "", heading).lower()
        anchor = base = re.sub(r"[^\w -]", "", words).replace(" ", "-")
        repeats = 0
        while anchor in anchors:
            repeats += 1
            anchor = f"{base}-{repeats}"
        anchors.add(anchor)
    return anchors


def all_links() -> list[tuple[str, Path, str]]:
    return [(name, *link) for name in tree.texts(".md") for link in links_of(tree.ROOT / name)]


def test_relative_links_in_markdown_files_point_to_existing_files():
    assert [f"{name}: {file}" for name, file, _ in all_links() if not file.exists()] == []


def test_the_anchor_of_each_link_exists():
    broken = [
        f"{name}: {file.name}#{anchor}"
        for name, file, anchor in all_links()
        if anchor and file.suffix == ".md" and anchor not in anchors_of(file)
    ]
    assert broken == []


def pages_for_sphinx_alone() -> set[Path]:
    """Return the pages that hold a directive, which a git host shows as a block of code."""
    pages = {tree.ROOT / name: text for name, text in tree.texts(".md").items()}
    return {page for page, text in pages.items() if re.search(r"^```\{", text, re.MULTILINE)}


def test_no_link_leads_to_a_page_that_only_sphinx_can_show():
    unreadable = pages_for_sphinx_alone()
    assert unreadable == {DOCS / "changelog.md", DOCS / "security.md"}
    assert [name for name, file, _ in all_links() if file in unreadable] == []


def test_the_index_or_the_api_reference_links_to_every_page():
    pages = {tree.ROOT / name for name in tree.texts(".md") if name.startswith("docs/")}
    indexes = ("index.md", "reference/api.md", "reference/api/sync.md")
    linked = {file for index in indexes for file, _ in links_of(DOCS / index)}
    assert pages - linked - pages_for_sphinx_alone() == {DOCS / "index.md"}


@pytest.mark.slow
def test_doc_pages_mentioned_in_source_files_exist():
    broken = [
        f"{name}: {page}"
        for name, text in tree.texts(".py", ".pyi", ".rs", ".md", ".toml").items()
        for page in re.findall(r"(?<![\w/])docs/[\w/-]+\.(?:md|rst)", text)
        if not (tree.ROOT / page).exists()
    ]
    assert not broken
