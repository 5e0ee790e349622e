"""Files written by a release open whole and mean the same. Never regenerate these files."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ztransport.edge import Access, Caller
from ztransport.edge.passwords import Passwords
from ztransport_bench import load

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent


@pytest.fixture(params=sorted(HERE.glob("stored-*")), ids=lambda path: path.name)
def stored(request, tmp_path):
    return shutil.copytree(request.param, tmp_path / "stored")


@pytest.fixture
def expected(stored):
    return json.loads((stored / "expected.json").read_text())


def ztransport(*words):
    command = [Path(sys.executable).with_name("ztransport"), *words]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_an_audit_log_verifies_until_it_is_changed(stored, expected):
    key = (stored / "audit.pub").read_text().strip()
    verify = ("audit", "verify", stored / "audit", "--key", key)
    done = ztransport(*verify, "--checkpoint", stored / "kept.checkpoint")
    assert done.returncode == 0, done.stderr
    assert all(part in done.stdout for part in expected["audit"])
    first = stored / "audit/000001.jsonl"
    first.write_bytes(first.read_bytes().replace(b"DENIED", b"FAILED"))
    assert ztransport(*verify).returncode != 0


async def test_users_log_in(stored, expected):
    (stored / "users").chmod(0o600)
    passwords = Passwords(stored / "users")
    for name, password in expected["users"].items():
        assert await passwords.find(name, password) is not None
        assert await passwords.find(name, "wrong") is None


def test_access_rules_decide_the_same(stored, expected):
    access = Access(stored / "rules.toml")
    for name, method, resource, allowed in expected["rules"]:
        caller = Caller(name, "user", "password") if name else Caller("", "anonymous", "none")
        assert access.allows(caller, method, resource) == allowed, (name, method, resource)


def test_a_benchmark_record_opens_whole_and_reports(tmp_path):
    record = shutil.copytree(HERE / "record-b3e305a", tmp_path / "record")
    lines = [json.loads(line) for line in (record / "windows.jsonl").read_text().splitlines()]
    runs = load(record)
    assert runs.run.windows == lines
    assert list(runs["count"]) == [line["count"] for line in lines]
    closed = runs.summary().scenes[-1]
    assert closed.of("tls").throughput.median == pytest.approx(395_204, rel=0.01)
    done = ztransport("bench", "report", record)
    assert done.returncode == 0, done.stderr
    assert "TLS at nginx" in done.stdout
    assert "TLS at nginx" in (record / "page.html").read_text()
