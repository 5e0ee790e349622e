"""Each promise on the page of guarantees names checks that exist."""

import re

from tests.explorer.scenarios import SCENARIOS
from tests.support.tree import ROOT


def test_each_guarantee_names_existing_tests_or_scenarios():
    _, *promises = (ROOT / "docs/reference/guarantees.md").read_text().split("\n## ")
    assert promises
    for promise in promises:
        names = re.findall(r"`(.+?)`", promise.partition("**Checked by:**")[2])
        assert names, promise
        for name in set(names) - set(SCENARIOS):
            path, _, function = name.partition("::")
            assert f"def {function or 'test_'}" in (ROOT / path).read_text()
