"""Times how soon real Zeebe members and ours see each other's changes, with default settings."""

import pytest
import trio

from tests.interop import zeebe_members
from tests.support.checks import markdown

pytestmark = pytest.mark.tools

SECONDS_MAX = 300


def slowest(seen, side):
    """Format the longest time among the observers whose name starts with `side`."""
    times = [seconds for observer, seconds in seen if observer.startswith(side)]
    return f"{max(times):.2f}" if times else "–"


@pytest.mark.stress
@pytest.mark.parametrize(
    "security", [pytest.param(name, marks=pytest.mark.part(name)) for name in ("plaintext", "tls")]
)
def test_zeebe_members_and_ours_see_every_join_update_crash_and_leave(
    security, authority, tmp_path, checks
):
    if reason := zeebe_members.missing():
        pytest.skip(f"no real Zeebe: {reason}")
    leaf = authority.issue(["127.0.0.1", "localhost"])
    files = [str(file) for file in leaf.write(tmp_path, "node")] if security == "tls" else []

    changes = {}

    def report(change, observer, seconds):
        changes.setdefault(change, []).append((observer, seconds))
        checks.note(f"{change}: seen by {observer} after {seconds:.3f} s")

    async def main():
        with trio.fail_after(SECONDS_MAX):  # `measure` hangs if an event is missed
            await zeebe_members.measure(tmp_path, files, report)

    trio.run(main)
    if security == "tls":
        rows = [
            [one, slowest(seen, "real"), slowest(seen, "ours")] for one, seen in changes.items()
        ]
        table = markdown(["Seconds until seen", "By Zeebe", "By ztransport"], *rows)
        checks.note(f"\n{table}")
