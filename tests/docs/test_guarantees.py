"""Each promise on the page of guarantees has checks that exist, in the table of tests/README.md."""

import re

from tests.explorer.scenarios import SCENARIOS
from tests.support.tree import ROOT


def test_each_guarantee_names_existing_tests_or_scenarios():
    page = (ROOT / "docs/reference/guarantees.md").read_text()
    table = re.findall(
        r"^\| (\d+\. .+) \| (.+) \|$", (ROOT / "tests/README.md").read_text(), re.MULTILINE
    )
    assert [title for title, _ in table] == re.findall(r"^## (.+)", page, re.MULTILINE) != []
    for title, checks in table:
        names = re.findall(r"`(.+?)`", checks)
        assert names, title
        for name in set(names) - set(SCENARIOS):
            path, _, function = name.partition("::")
            assert f"def {function or 'test_'}" in (ROOT / path).read_text()
