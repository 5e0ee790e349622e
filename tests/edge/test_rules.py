"""Access rules checked against a reference model, and validation of security settings."""

import itertools
import json
import random
import re
from functools import partial

import pytest

import ztransport as zt
from tests.support.commands import ztransport
from tests.support.edges import cluster, in_thread
from ztransport.edge import ANONYMOUS, Access, Caller, Rule, zeebe
from ztransport.edge.authentication import Proxy
from ztransport.edge.directory import Directory
from ztransport.edge.tokens import Tokens

NAMES = ["a", "ab", "A", "a.b", "[a]", "?", "*", "a\nb", "anonymous"]
PATTERNS = {
    "callers": [*NAMES, "a*", "*b", "a?", "", "anon*"],
    "calls": ["*", "*/*", "*Job", "FailJob", "Topology", "shop.Orders/*", "/shop.Orders/FailJob"],
    "resources": ["*", "a*", "a", "?", "[a]", ""],
    "sources": ["*", "file", "directory"],
}
CALLERS = [Caller(n, "user", "password", s) for n in NAMES for s in ("file", "directory", None)]
METHODS = [f"{zeebe.SERVICE}/FailJob", f"{zeebe.SERVICE}/Topology", "shop.Orders/FailJob"]


def model(rule, caller, method, resource):
    def fits(text, patterns):
        return any(
            re.fullmatch(re.escape(p).replace(r"\*", ".*"), text, re.DOTALL) for p in patterns
        )

    given = (rule.get(field, "*") for field in PATTERNS)
    callers, calls, resources, sources = ([v] if isinstance(v, str) else v for v in given)
    who = fits(caller.name, {*callers} - {"anonymous"}) if caller.name else "anonymous" in callers
    what = fits(method, [call if "/" in call else f"{zeebe.SERVICE}/{call}" for call in calls])
    return who and what and fits(resource, resources) and fits(caller.source or "", sources)


def random_rule(rng):
    return {
        field: rng.choice([rng.choice(patterns), rng.sample(patterns, rng.randrange(4))])
        for field, patterns in PATTERNS.items()
        if field.startswith("call") or rng.random() < 0.5
    }


def write(path, *rules):
    tables = ("".join(f"{k} = {json.dumps(v)}\n" for k, v in rule.items()) for rule in rules)
    path.write_text("".join(f"[[allow]]\n{table}" for table in tables))
    return path


@pytest.mark.slow
def test_random_rules_decide_like_the_reference_model(tmp_path):
    granted = 0
    for seed in range(200):
        rng = random.Random(seed)
        rules = [random_rule(rng) for _ in range(rng.randrange(5))]
        access = Access(write(tmp_path / "r", *rules) if seed % 2 else [Rule(**r) for r in rules])
        for query in itertools.product([ANONYMOUS, *CALLERS], METHODS, ["", "a", "ab"]):
            expected = any(model(rule, *query) for rule in rules)
            assert access.allows(*query) == expected, (seed, rules, query)
            granted += expected
    assert granted > 1_000


@pytest.mark.parametrize(
    "make",
    [
        partial(Rule, callers=("*", "!intern"), calls="*"),
        partial(Rule, callers="*", calls=("*/*", "!shop.Admin/*")),
        partial(Rule, callers="*", calls="*", resources=None),
        partial(Rule, callers="*", calls="*", sources="ldap"),
        partial(Access, (), enforce=None),
        partial(Access, None),
        partial(Tokens, "https://localhost", None),
        partial(Tokens, "https://localhost", ""),
        partial(Tokens, "https://localhost", "a", trust=""),
        partial(Tokens, "https://localhost", "a", algorithms=()),
        partial(Tokens, "https://localhost", "a", leeway=float("inf")),
        partial(Directory, "ldaps://localhost:PORT", "uid={name}"),
        partial(Directory, "ldaps://localhost", "uid={name}", trust=""),
        partial(Proxy, peers=("a,b",), identity_header="x-identity"),
        partial(Proxy, peers=("127.0.0.1:80",), identity_header="x-identity"),
    ],
)
def test_an_invalid_access_or_authentication_setting_is_rejected(make):
    with pytest.raises(zt.ConfigurationError):
        make()


@pytest.mark.parametrize(
    ("fields", "warns"),
    [
        ({"calls": "Deploy*", "resources": "order"}, True),
        ({"calls": "shop.Orders/*", "resources": "order"}, True),
        ({"calls": "/shop.Orders/Place"}, True),
        ({"calls": []}, True),
        ({"calls": "*", "resources": "order"}, False),
    ],
)
def test_an_access_rule_that_can_never_match_logs_a_warning(caplog, fields, warns):
    Access([Rule(callers="a", **fields)])
    assert ("can never match" in caplog.text) == warns


def test_access_check_command_names_the_matching_rule(tmp_path):
    second = {"callers": "a*", "calls": "*Job", "resources": "pay", "sources": "file"}
    third = {"callers": "bob", "calls": "Topology", "issuers": "https://a"}
    file = write(tmp_path / "r", {"callers": "anonymous", "calls": "Topology"}, second, third)
    for words, code, expected_text in (
        ("anonymous Topology", 0, "allowed by rule 1: "),
        ("ada FailJob pay --source file", 0, "allowed by rule 2: "),
        ("bob Topology --issuer https://a", 0, "allowed by rule 3: "),
        ("bob Topology --issuer https://b", 1, "denied: no rule matches\n"),
        ("ada FailJob pay", 1, "one does with --source file"),
        ("ada FailJob ship --source file", 1, "denied: no rule matches\n"),
    ):
        done = ztransport("access", "check", file, *words.split())
        assert (done.returncode, expected_text in done.stdout) == (code, True), done.stdout


async def test_an_unauthorised_caller_cannot_tell_whether_a_job_exists():
    async with cluster(access=Access(())) as (broker, _, client):
        key = (1 << 51) + 1
        broker.active[key] = zeebe.ActivatedJob(type="secret"), 0
        requests = [zeebe.CompleteJobRequest(jobKey=one) for one in (key, key + 1)]
        there, absent = [await in_thread(client.refused, "CompleteJob", one) for one in requests]
        assert there == absent
