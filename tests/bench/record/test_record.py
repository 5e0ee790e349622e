"""Run directories: round trips, damaged files, full disks and schema validation."""

from __future__ import annotations

import errno
import json
import os
import re
from pathlib import Path

import pytest

import ztransport_bench
from tests.support.bench_runs import manifest, window
from tests.support.full_disk import full_disk
from ztransport_bench.host.processes import BenchError
from ztransport_bench.record import MANIFEST, WINDOWS, RunDirectory, directory, open_run
from ztransport_bench.run.manifest import differs

ONE_LINE = r"^[^\n]*{}[^\n]*$"


def three_windows(path: Path) -> RunDirectory:
    run = RunDirectory.create(path, manifest())
    for block in range(3):
        run.append(window("tls", block, latencies_ns=[1_000, 2_000]))
    return run


def test_written_windows_and_manifest_are_read_back_unchanged(tmp_path: Path) -> None:
    run = three_windows(tmp_path / "a" / "run")
    run.append(window("plain", 3, count=0, reasons=["proxy died: nginx was killed"]))
    run.finish(measuring_seconds=4.0)
    found = open_run(run.path)
    assert found.windows == run.windows
    assert found.manifest == run.manifest
    assert (found.manifest["complete"], found.manifest["measuring_seconds"]) == (True, 4.0)
    assert found.cut is None


def test_each_measurement_window_is_on_disk_as_soon_as_it_is_appended(tmp_path: Path) -> None:
    run = three_windows(tmp_path / "run")
    assert len(open_run(run.path).windows) == 3
    assert not open_run(run.path).manifest["complete"]
    run.append(window("mtls", 3))
    assert open_run(run.path).windows[-1]["variant"] == "mtls"


def test_a_truncated_last_line_is_reported_and_the_other_lines_are_read(tmp_path: Path) -> None:
    run = three_windows(tmp_path / "run")
    file = run.path / WINDOWS
    whole = file.read_bytes()
    for kept in range(whole.rindex(b"\n", 0, -1) + 2, len(whole) - 1):
        file.write_bytes(whole[:kept])
        found = open_run(run.path)
        assert len(found.windows) == 2, f"{kept} of {len(whole)} bytes"
        assert found.cut is not None
        assert re.match(ONE_LINE.format("line 3 is cut off; 2 windows .* again"), found.cut)
        assert found.lost == (3,)


def test_resuming_removes_a_partial_last_line_and_appends_after_it(tmp_path: Path) -> None:
    run = three_windows(tmp_path / "run")
    file = run.path / WINDOWS
    file.write_bytes(file.read_bytes()[:-9])
    again = RunDirectory.resume(run.path)
    assert again.windows == run.windows[:2]
    again.append(window("mtls", 2))
    again.finish()
    found = open_run(run.path)
    assert (found.windows, found.cut) == (again.windows, None)
    assert found.manifest["complete"]


NAN = re.sub(rb'"steal_share": [\d.]+', b'"steal_share": NaN', json.dumps(window()).encode())


@pytest.mark.parametrize(
    ("broken", "why"),
    [
        (b"{", "no JSON object"),
        (b"[" * 100_000, "no JSON object"),
        (b"\x00\xff", "no JSON object"),
        (b'{"schema_version": 1}', "the object: .* is a required property"),
        (NAN, "no JSON object"),
    ],
)
def test_a_corrupt_line_is_reported_and_moved_aside_on_resume(
    broken: bytes, why: str, tmp_path: Path
) -> None:
    run = three_windows(tmp_path / "run")
    run.finish()
    first, _, last = (run.path / WINDOWS).read_bytes().splitlines(keepends=True)
    (run.path / WINDOWS).write_bytes(first + broken + b"\n" + last)
    found = open_run(run.path)
    assert found.windows == [run.windows[0], run.windows[2]]
    assert (found.lost, found.manifest["complete"]) == ((2,), False)
    pattern = f"line 2 is broken \\({why}\\); 2 windows of the others are read: .* again to measure"
    assert re.match(ONE_LINE.format(pattern), found.cut or "")
    again = RunDirectory.resume(run.path)
    again.append(run.windows[1])
    assert (run.path / directory.BROKEN).read_bytes() == broken + b"\n"
    found = open_run(run.path)
    assert (found.windows, found.cut) == ([run.windows[i] for i in (0, 2, 1)], None)


def test_all_corrupt_lines_are_counted_in_the_damage_report(tmp_path: Path) -> None:
    run = three_windows(tmp_path / "run")
    (run.path / WINDOWS).write_bytes(b"{\n" + (run.path / WINDOWS).read_bytes() + b"{")
    found = open_run(run.path)
    assert found.lost == (1, 5)
    assert "line 1 is broken (no JSON object) and 1 more are; 3 windows" in (found.cut or "")


def test_a_windows_file_whose_manifest_is_missing_is_not_overwritten(tmp_path: Path) -> None:
    run = three_windows(tmp_path / "run")
    kept = (run.path / WINDOWS).read_bytes()
    (run.path / MANIFEST).unlink()
    pattern = ONE_LINE.format("windows without their manifest.json: restore it, or name another")
    with pytest.raises(BenchError, match=pattern):
        RunDirectory.create(run.path, manifest())
    assert (run.path / WINDOWS).read_bytes() == kept


def test_a_complete_last_line_without_a_newline_is_accepted(tmp_path: Path) -> None:
    run = three_windows(tmp_path / "run")
    file = run.path / WINDOWS
    file.write_bytes(file.read_bytes()[:-1])
    assert len(open_run(run.path).windows) == 3
    again = RunDirectory.resume(run.path)
    again.append(window("mtls", 3))
    assert len(open_run(run.path).windows) == 4


@pytest.mark.parametrize(
    ("name", "change", "pattern"),
    [
        (MANIFEST, b'{"schema_version": 2}', "schema version 2 is newer than 1: update ztransport"),
        (MANIFEST, b"", "no JSON object: it was cut off .* measure again .* keeps what was"),
        (MANIFEST, b'{"schema_version": 1, "ki', "no JSON object: it was cut off"),
        (MANIFEST, b"no json", "no JSON object"),
        (MANIFEST, b"[]", "no JSON object"),
        (MANIFEST, b'{"schema_version": 1}', "is a required property: .* restore it, or name"),
        (WINDOWS, b'{"schema_version": 7}\n', "line 1: schema version 7 is newer than 1: update"),
    ],
)
def test_a_corrupt_manifest_or_newer_schema_gives_a_one_line_error(
    name: str, change: bytes, pattern: str, tmp_path: Path
) -> None:
    run = three_windows(tmp_path / "run")
    (run.path / name).write_bytes(change)
    with pytest.raises(BenchError, match=ONE_LINE.format(pattern)):
        open_run(run.path)


@pytest.mark.parametrize("name", [MANIFEST, WINDOWS])
def test_a_missing_record_file_gives_a_one_line_error(name: str, tmp_path: Path) -> None:
    run = three_windows(tmp_path / "run")
    (run.path / name).unlink()
    with pytest.raises(
        BenchError, match=ONE_LINE.format(f"{name}: No such file.*(name a|run again)")
    ):
        open_run(run.path)


def test_creating_a_run_in_a_directory_that_holds_a_record_is_refused(tmp_path: Path) -> None:
    run = three_windows(tmp_path / "run")
    with pytest.raises(BenchError, match=ONE_LINE.format("holds a record: name another")):
        RunDirectory.create(run.path, manifest())
    assert len(open_run(run.path).windows) == 3


@pytest.mark.parametrize("more_bytes", [0, 1, 100])
def test_a_full_disk_gives_a_one_line_error_and_keeps_earlier_windows(
    more_bytes: int, tmp_path: Path
) -> None:
    run = three_windows(tmp_path / "run")
    file = run.path / WINDOWS
    before = file.read_bytes()
    pattern = ONE_LINE.format("File too large; 3 windows are kept and readable: .* again to resume")
    with full_disk(file, more_bytes), pytest.raises(BenchError, match=pattern):
        run.append(window("mtls", 3))
    assert file.read_bytes() == before
    again = RunDirectory.resume(run.path)
    again.append(window("mtls", 3))
    assert len(open_run(run.path).windows) == 4


def test_a_full_disk_leaves_the_old_manifest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = three_windows(tmp_path / "run")

    def full(*_: object, **__: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(Path, "write_bytes", full)
        with pytest.raises(BenchError, match=ONE_LINE.format("No space left on device; 3 windows")):
            run.finish()
    assert not open_run(run.path).manifest["complete"]
    assert sorted(found.name for found in run.path.iterdir()) == [MANIFEST, WINDOWS]


@pytest.mark.parametrize(
    ("name", "wrong"),
    [
        ("block", -1),
        ("block", "1"),
        ("load", "half open"),
        ("count", 0),
        ("reasons", ["valid windows have none"]),
        ("valid", False),
        ("cpu_us", {"generator": 1.0}),
        ("steal_share", float("nan")),
        ("histograms", None),
    ],
)
def test_a_window_that_violates_the_schema_is_not_written(
    name: str, wrong: object, tmp_path: Path
) -> None:
    run = three_windows(tmp_path / "run")
    with pytest.raises(ValueError):
        run.append({**window("tls", 3), name: wrong})
    assert len(open_run(run.path).windows) == 3


@pytest.mark.parametrize("name", sorted(window()))
def test_a_window_that_lacks_a_required_key_is_not_written(name: str, tmp_path: Path) -> None:
    run = RunDirectory.create(tmp_path / "run", manifest())
    with pytest.raises(ValueError, match=f"'{name}' is a required property|'reasons'|const"):
        run.append({key: value for key, value in window().items() if key != name})


def test_unknown_keys_in_a_record_are_preserved(tmp_path: Path) -> None:
    run = RunDirectory.create(tmp_path / "run", {**manifest(), "note": "added later"})
    run.append({**window(), "supervisor_share": 0.01})
    found = open_run(run.path)
    assert found.windows[0]["supervisor_share"] == 0.01
    assert found.manifest["note"] == "added later"


def test_a_single_file_record_round_trips_and_a_newer_version_is_rejected(tmp_path: Path) -> None:
    found = directory.create("a kind", ["ztransport", "bench run"], 7, {"windows": []})
    directory.write(tmp_path / "new" / "a.json", found)
    assert directory.read(tmp_path / "new" / "a.json") == json.loads(json.dumps(found))
    (tmp_path / "b.json").write_text('{"schema_version": 2}')
    with pytest.raises(ValueError, match="not a record of schema version 1"):
        directory.read(tmp_path / "b.json")


def test_a_blank_line_in_the_windows_file_is_ignored(tmp_path):
    run = RunDirectory.create(tmp_path / "run", manifest())
    run.append(window())
    with (run.path / "windows.jsonl").open("a") as file:
        file.write("\r\n")
    assert (open_run(run.path).cut, len(open_run(run.path).windows)) == (None, 1)


@pytest.mark.parametrize(
    ("name", "size"),
    [("manifest.json", 1 << 40), ("windows.jsonl", 1 << 40), ("windows.jsonl", 1 << 28)],
)
def test_a_huge_record_file_is_refused_with_a_one_line_error_without_being_read(
    tmp_path, name, size
):
    run = RunDirectory.create(tmp_path / "run", manifest())
    os.truncate(run.path / name, size)
    with pytest.raises(
        BenchError, match=rf"^\S+{name}: [^\n]* MiB[^\n]*restore it, or measure again$"
    ):
        open_run(run.path)


@pytest.mark.parametrize("number", ["1e999", "1e-320", "9" * 400])
def test_a_number_out_of_range_makes_only_its_line_unreadable(tmp_path, number):
    run = RunDirectory.create(tmp_path / "run", manifest())
    line = json.dumps(window()).replace('"seconds": 1.0', f'"seconds": {number}')
    (run.path / "windows.jsonl").write_text(f"{line}\n")
    assert open_run(run.path).lost == (1,)


def altered(value):
    """Yield copies of a JSON value, each with one part removed or replaced."""
    yield from (None, True, False, 0, 1, -1, 1.0, 0.5, "", "x", [], {})
    if isinstance(value, dict):
        for key, inner in value.items():
            yield {name: one for name, one in value.items() if name != key}
            yield from (value | {key: other} for other in altered(inner))
    elif isinstance(value, list) and value:
        yield from ([other, *value[1:]] for other in altered(value[0]))


@pytest.mark.slow
@pytest.mark.parametrize(("schema", "valid"), [("window", window()), ("manifest", manifest())])
def test_the_fast_validator_accepts_nothing_that_the_schema_refuses(schema, valid):
    accepted = [one for one in altered(valid) if not directory._schema_violation(schema, one)]
    assert accepted
    assert [one for one in accepted if not directory._validator(schema).is_valid(one)] == []


def test_another_version_is_named_before_the_defaults_that_it_changed():
    old = manifest(blocks=9) | {"environment": {"packages": {"ztransport": "0.9.0"}}}
    new = manifest(blocks=6) | {"environment": {"packages": {"ztransport": "0.10.0"}}}
    assert differs(old, new).startswith("begun with ztransport 0.9.0, not 0.10.0")


@pytest.mark.parametrize(
    ("rewrite", "cause"),
    [
        (lambda rows: json.dumps(rows[0], indent=2).encode(), "a window spans several lines"),
        (lambda rows: json.dumps(rows, indent=2).encode(), "reformatted as one array"),
        (lambda rows: "\n".join(map(json.dumps, rows)).encode("utf-16"), "saved as UTF-16"),
        (lambda _: b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        (lambda _: b"", "it is empty, although the run was finished"),
    ],
)
def test_windows_in_another_format_are_refused_with_that_cause(rewrite, cause, tmp_path):
    run = three_windows(tmp_path / "run")
    run.finish()
    (run.path / WINDOWS).write_bytes(rewrite(run.windows))
    with pytest.raises(BenchError, match=ONE_LINE.format(cause)):
        open_run(run.path)


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        (r'("seed": \d+)', r"\1.0", r"seed is written as \d+\.0, but must be \d+: it was reform"),
        (r'("blocks_asked": \d+)', r"\1.0", "scenario/blocks_asked is written as"),
        (r",\n", r"\n", "its first error is at line 3, column 2"),
    ],
)
def test_a_rewritten_manifest_is_refused_with_the_place(old, new, cause, tmp_path):
    file = three_windows(tmp_path / "run").path / MANIFEST
    file.write_text(re.sub(old, new, file.read_text()))
    with pytest.raises(BenchError, match=ONE_LINE.format(cause)):
        open_run(file.parent)


def test_a_damaged_line_is_named_in_python_too(tmp_path, caplog):
    run = three_windows(tmp_path / "run")
    run.finish()
    file = run.path / WINDOWS
    file.write_text(file.read_text().replace('"block": 1', '"block" 1'))
    text = " ".join(str(ztransport_bench.answer(ztransport_bench.load(run.path))).split())
    assert ("line 2 is broken" in text, "line 2 is broken" in caplog.text) == (True, True)
