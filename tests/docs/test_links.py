"""Links and paths in the documentation exist, and the command reference is complete."""

import re

import pytest
import typer

from tests.support import tree
from tests.support.pages import BLOCK
from ztransport.cli import app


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


def commands(command, path):
    if not hasattr(command, "commands"):
        return [path]
    return [
        one for name, sub in command.commands.items() for one in commands(sub, f"{path} {name}")
    ]


def test_the_cli_reference_page_lists_every_command():
    page = (tree.ROOT / "docs/reference/cli.md").read_text()
    found = commands(typer.main.get_command(app), "ztransport")
    assert "ztransport certs init" in found
    assert not [one for one in found if f"`{one}" not in page]
