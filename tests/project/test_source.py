"""Checks of the repository that no standard linter makes."""

import re

import pytest

from tests.support import tree

# The patterns are written in pieces so that this file does not match them.
FORBIDDEN = {
    r"/wor" + r"k/|/roo" + r"t/|/home/\w|\.\./shar" + "ed": "a path of one machine",
    r"pypi\.or" + r"g|pythonhosted\.or" + r"g|(index|static)\.crates\.i" + "o": "a registry host",
    r"-----BEGIN [A-Z ]*PRIVATE KEY-----\s*\n[A-Za-z0-9+/=]{40}": "a private key",
}
TEXT = (".rs", ".py", ".pyi", ".md", ".mk", ".toml", ".sh", ".yml", ".yaml", ".in", ".txt", ".json")


@pytest.mark.slow
def test_no_file_holds_a_local_path_a_registry_host_or_a_private_key():
    found = [
        f"{name}: {match[0]!r} is {reason}"
        for name, text in tree.texts(*TEXT).items()
        for pattern, reason in FORBIDDEN.items()
        for match in re.finditer(pattern, text)
    ]
    assert not found


@pytest.mark.parametrize("lock", sorted(tree.ROOT.glob("requirements/*.txt")), ids=lambda p: p.name)
def test_locked_requirements_have_hashes_and_no_index_url(lock):
    text = lock.read_text()
    assert not re.search(r"https?:|--(extra-)?index|--find-links|\s@\s", text)
    entries = re.findall(r"^[\w.-]+==.*?(?=^\S|\Z)", text, re.MULTILINE | re.DOTALL)
    assert entries
    assert all("--hash=sha256:" in entry for entry in entries)


def test_no_test_imports_a_test_module():
    pattern = re.compile(r"^\s*(from|import) tests\b.*[. ]test_", re.MULTILINE)
    assert not [name for name, text in tree.texts(".py").items() if pattern.search(text)]


@pytest.mark.parametrize("letter", ["W", "G"], ids=["wire", "gossip"])
def test_every_protocol_clause_has_a_test_named_after_it(letter):
    """For example, the tests of the wire protocol's clause W-12 are called `w_12_…`."""

    def numbers(pattern, *suffixes):
        return {
            int(n) for text in tree.texts(*suffixes).values() for n in re.findall(pattern, text)
        }

    stated = numbers(rf"\*\*{letter}-(\d+)", ".md")
    tested = numbers(rf"(?:fn |def test_){letter.lower()}_(\d+)_", ".rs", ".py")
    assert len(stated) > 20
    assert stated == tested


def test_a_test_that_expects_an_error_names_its_class_or_its_text():
    """Any error would do for the base class, even the timeout of a call that was never answered."""
    pattern = re.compile(
        r"raises\((\w+\.)*(Error|Exception|BaseException)\b(?!, match=).*\):( +#.*)?$", re.MULTILINE
    )
    texts = tree.texts(".py").items()
    own = re.compile(r"tests/(?!compat/programs/)")  # These are written as users write them.
    assert not [name for name, text in texts if own.match(name) and pattern.search(text)]
