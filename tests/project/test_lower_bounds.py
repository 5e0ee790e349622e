"""`make test-oldest` installs exactly the lower bounds that both packages declare."""

import re
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tests.support import tree

PINNED = dict(re.findall(r"^(\S+)==(\S+)", tree.text_of("requirements/oldest.txt"), re.MULTILINE))

CAPS = {"pyasn1": "<0.7"}
"""The upper bounds, for which CONTRIBUTING.md gives the reasons."""


def declared(file):
    """Return the third-party requirements of a package and its extras, except the test tools."""
    project = tomllib.loads(tree.text_of(file))["project"]
    extras = (texts for name, texts in project["optional-dependencies"].items() if name != "test")
    texts = [text for group in (project["dependencies"], *extras) for text in group]
    return [Requirement(text) for text in texts if not text.startswith("ztransport")]


@pytest.mark.parametrize("file", ["pyproject.toml", "bench/pyproject.toml"])
def test_every_dependency_has_only_a_lower_bound_which_equals_its_version_in_oldest_txt(file):
    for requirement in declared(file):
        (bound,) = (
            each for each in requirement.specifier if str(each) != CAPS.get(requirement.name)
        )
        pinned = Version(PINNED[requirement.name])
        assert (bound.operator, Version(bound.version)) == (">=", pinned), requirement.name


def test_library_and_benchmark_both_allow_protobuf_4():
    assert Version(PINNED["protobuf"]).major == 4
