"""The default budget of a broker in memory."""

import resource

import pytest

from ztransport.topics import Topics, _memory
from ztransport.topics._topics import table_of


@pytest.mark.parametrize(
    ("group", "mount", "files", "expected"),
    [
        ("0::/", "/ cgroup2", {"memory.max": "100"}, [100]),
        ("0::/a/b", "/ cgroup2", {"a/b/memory.max": "max", "a/memory.max": "200"}, [200]),
        ("3:cpu:/x\n4:memory:/a", "/ cgroup", {"a/memory.limit_in_bytes": "300"}, [300]),
        ("4:memory:/docker/a", "/docker/a cgroup", {"memory.limit_in_bytes": "400"}, [400]),
        ("0::/", "/ cgroup2", {"memory.max": "max", "memory.high": "500"}, [500]),
        ("4:memory:/", "/ cgroup", {"memory.stat": "rss 1\nhierarchical_memory_limit 600"}, [600]),
        ("", "/ ext4", {"memory.max": "100"}, []),
    ],
)
def test_the_limits_of_a_cgroup_and_its_ancestors_are_found(
    tmp_path, group, mount, files, expected
):
    root, kind = mount.split()
    directory = str(tmp_path).replace(" ", r"\040")
    mounts = f"30 20 0:26 {root} {directory} rw shared:4 - {kind} none rw"
    for name, text in {**files, "cgroup": group, "mountinfo": mounts}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert list(_memory.cgroup_limits(tmp_path)) == expected


@pytest.mark.parametrize(
    ("cgroup", "data", "expected"), [([400], 800, 200), ([800], 400, 200), ([], -1, 1 << 30)]
)
def test_the_budget_is_half_the_least_limit_up_to_1_gib(monkeypatch, cgroup, data, expected):
    monkeypatch.setattr(_memory, "cgroup_limits", lambda: cgroup)
    monkeypatch.setattr(resource, "getrlimit", {resource.RLIMIT_DATA: (data, -1)}.get)
    monkeypatch.setattr("os.sysconf", lambda _: 1 << 20)
    assert table_of(Topics(None)).rules.bytes_max == expected
