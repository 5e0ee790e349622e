"""Links and paths in the documentation exist."""

import re

import pytest

from tests.support import tree
from tests.support.pages import BLOCK


def test_relative_links_in_markdown_files_point_to_existing_files():
    broken = [
        f"{name}: {target}"
        for name, text in tree.texts(".md").items()
        for target in re.findall(r"\]\((?!\w+:)([^)#\s]+)", BLOCK.sub("", text))
        if not ((tree.ROOT / name).parent / target).exists()
    ]
    assert not broken


@pytest.mark.slow
def test_doc_pages_mentioned_in_source_files_exist():
    broken = [
        f"{name}: {page}"
        for name, text in tree.texts(".py", ".pyi", ".rs", ".md", ".toml").items()
        for page in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", text)
        if not (tree.ROOT / page).exists()
    ]
    assert not broken
