"""No record or output has the values of a query or of a header, nor a hash that reveals them."""

import hashlib
import json
import shlex

import pytest

import ztransport_bench
from tests.support.bench_runs import write_run
from ztransport_bench.cli.commands import _recorded_command
from ztransport_bench.plan import http_request
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.record import MANIFEST, open_run
from ztransport_bench.report import json_document
from ztransport_bench.run import manifest, secret_settings
from ztransport_bench.servers import refusals
from ztransport_bench.testbed.hosts import Hosts

GIVEN = {
    "command": "serve {port} --password hunter2",
    "method": "GET /items?page=1&key=hunter2's-key",
    "metadata": "Authorization: Basic hunter2==",
}
HIDDEN = "GET /items?page=...&key=..."


def plan(**changes):
    return profile_of(Settings(**GIVEN | changes))


@pytest.mark.parametrize(
    ("target", "shown"),
    [
        ("/a", "/a"),
        ("/a?", "/a?"),
        ("/a?b=c=d&e=f;g=h", "/a?b=...&e=..."),
        ("/a?token", "/a?..."),
        ("/a?dG9rZW4=&dG9rZQ==", "/a?...&..."),
        ("/a#token=b", "/a#token=..."),
    ],
)
def test_a_query_keeps_only_its_names(target, shown):
    assert http_request.redacted(f"GET {target}") == f"GET {shown}"
    assert http_request.redacted(f"GET {shown}") == f"GET {shown}"


def test_no_description_command_line_or_repr_has_a_secret():
    profile = plan()
    words = [word for name, value in GIVEN.items() for word in (f"--{name}", value)]
    words += [f"--{name}={value}" for name, value in GIVEN.items()]
    texts = [Settings(**GIVEN), profile, secret_settings.of(profile), _recorded_command(words)]
    texts += [ztransport_bench._format_setting(*setting) for setting in GIVEN.items()]
    described = manifest.described(profile.custom)
    assert "hunter2" not in repr([texts, described])
    assert (described["method"], described["metadata_keys"]) == (HIDDEN, ["Authorization"])


def test_a_servers_log_loses_the_query_and_keeps_its_other_words():
    log = f'127.0.0.1 "{GIVEN["method"]} HTTP/1.1" unknown key hunter2\'s-key'
    shown = refusals.without(plan().custom.secrets, log)
    assert shown == '127.0.0.1 "GET /items?...&... HTTP/1.1" unknown key ...'


@pytest.mark.parametrize(
    "change",
    [
        {"method": "GET /items?page=2&key=hunter2's-key"},
        {"metadata": "Authorization: other"},
        {"command": "serve {port} --password other"},
    ],
)
def test_the_salted_hash_of_an_unfinished_run_matches_only_its_own_secrets(change):
    secret = secret_settings.of(plan())
    stored = secret.hashed()
    assert secret.hashed() != stored
    assert secret.matches(stored)
    assert not secret_settings.of(plan(**change)).matches(stored)


@pytest.mark.slow
def test_a_run_resumes_only_with_the_same_query(tmp_path):
    def planned(**changes):
        return manifest.planned(plan(variant="plain", **changes), Hosts.local(), None, "run")

    manifest.opened(tmp_path, planned())
    assert "hunter2" not in (tmp_path / MANIFEST).read_text()
    assert manifest.can_resume(tmp_path, planned())
    assert not manifest.can_resume(tmp_path, planned(method="GET /items?page=2&key=other"))


def test_the_outputs_of_an_older_record_hide_its_secrets_and_its_file_stays(tmp_path):
    costs = {"plain": {"broker": 50}, "tls": {"broker": 60}}
    path = write_run(tmp_path / "run", costs, blocks=2, workloads=["custom"])
    digest = hashlib.sha256(b"Basic hunter2==").hexdigest()
    described = manifest.described(plan().custom)
    old = described | {"method": GIVEN["method"], "metadata_sha256": {"Authorization": digest}}
    del old["metadata_keys"]
    stored = json.loads((path / MANIFEST).read_text())
    stored["command"] = shlex.join(["ztransport", "bench", "run", "--method", GIVEN["method"]])
    stored["scenario"] |= {"custom": old, "titles": {"custom": f"serve, {GIVEN['method']}"}}
    (path / MANIFEST).write_text(json.dumps(stored))

    assert open_run(path).scenario.custom == described
    runs = ztransport_bench.load(path)
    outputs = [ztransport_bench.answer(runs), ztransport_bench.results(runs)]
    outputs += [json_document.of(runs._result), ztransport_bench.compare(runs, runs)]
    text = "".join(map(str, outputs))
    assert HIDDEN in text
    assert "hunter2" not in text
    assert digest not in text
    assert json.loads((path / MANIFEST).read_text()) == stored
