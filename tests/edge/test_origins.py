"""Equal names from several ways to log in: in rules, in `access check` and at the upstream."""

import logging
from dataclasses import replace

import pytest
from argon2 import PasswordHasher

import ztransport as zt
from tests.support.commands import ztransport
from tests.support.edge_identities import basic
from tests.support.edges import in_thread
from tests.support.issuers import OWN, PARTNER, bearer, jwks
from tests.support.upstreams import edge, upstream
from ztransport.edge import ANONYMOUS, Access, Caller, Rule, _watched
from ztransport.edge._credentials import Logins
from ztransport.edge.authentication import Authentication, Proven
from ztransport.edge.passwords import Passwords
from ztransport.edge.tokens import Tokens

__all__ = ["jwks", "upstream"]

OPS = frozenset({"ops"})
CALLERS = {
    "file": Caller("ada", "user", "password", "file"),
    "directory": Caller("ada", "user", "password", "directory", groups=OPS),
    "proxy": Caller("ada", "client", "token", "proxy"),
    "own": Caller("ada", "user", "token", "token", groups=OPS, roles=OPS, issuer=OWN),
    "partner": Caller("ada", "user", "token", "token", groups=OPS, roles=OPS, issuer=PARTNER),
}


def at_edge(access, origins):
    callers = [CALLERS[one] for one in origins.split()]
    issuers = frozenset(one.issuer for one in callers if one.issuer)
    logins = Logins(frozenset(one.source for one in callers), issuers)
    access._expect_logins(logins, is_complete=True)
    return access


def allowed(access, origins):
    return " ".join(one for one in origins.split() if access.allows(CALLERS[one], "a.B/C"))


@pytest.mark.parametrize(
    ("fields", "origins", "expected"),
    [
        ({"callers": "ada"}, "own", "own"),
        ({"callers": "ada"}, "file own", "file"),
        ({"callers": "a*"}, "file directory proxy", "file"),
        ({"callers": "*"}, "file own partner", "file own partner"),
        ({"callers": "ada", "sources": "*"}, "file own partner", "file own partner"),
        ({"callers": "ada", "issuers": "*"}, "file own partner", "own partner"),
        ({"callers": "ada", "issuers": OWN}, "file own partner", "own"),
        ({"callers": "ada", "sources": ["file", "token"]}, "file own proxy", "file own"),
        ({"callers": "ada", "sources": ["file", "token"]}, "file own partner", "file"),
        ({"callers": "ada", "sources": "proxy"}, "own partner proxy", "proxy"),
        ({"callers": "ada", "roles": "ops"}, "file directory own", "own"),
        ({"groups": "ops"}, "file directory", "directory"),
    ],
)
def test_a_rule_means_the_origins_that_it_lists_or_else_the_users_file(fields, origins, expected):
    access = at_edge(Access([Rule(calls="*/*", **fields)]), origins)
    assert allowed(access, origins) == expected


@pytest.mark.parametrize(
    ("fields", "origins"),
    [
        ({"callers": "ada"}, "own partner"),
        ({"callers": "ada"}, "directory proxy"),
        ({"callers": "ada", "sources": "token"}, "file own partner"),
        ({"groups": "ops"}, "file directory own"),
        ({"roles": "ops"}, "file own partner"),
    ],
)
def test_an_ambiguous_rule_that_cannot_mean_the_users_file_is_refused(fields, origins):
    rules = [Rule(callers="*", calls="Topology"), Rule(calls="*/*", **fields)]
    with pytest.raises(zt.ConfigurationError, match="rule 2: its names could come from several"):
        at_edge(Access(rules), origins)
    assert not allowed(at_edge(Access(rules, enforce=False), origins), origins)


def test_a_narrowed_rule_is_logged_and_still_admits_anonymous_callers(caplog):
    rule = replace(Rule(callers=["anonymous", "ada"], calls="*/*"), calls="a.B/C")
    assert at_edge(Access([rule]), "file own").allows(ANONYMOUS, "a.B/C")
    assert "rule 1: taken to mean the users file" in caplog.text


def test_reloaded_rules_are_narrowed_or_refused_too(tmp_path, caplog):
    def load(fields):
        file.write_text(f'[[allow]]\ncalls = "*/*"\n{fields}')
        _watched.reload_all()

    file, origins = tmp_path / "rules", "file own partner"
    load('callers = "*"')
    access = at_edge(Access(file), origins)
    load('callers = "ada"')
    assert allowed(access, origins) == "file"
    load('roles = "ops"')
    assert allowed(access, origins) == "file"
    assert any(one.levelno == logging.ERROR and "origins" in one.message for one in caplog.records)


class ApiKeys:
    accepts = "API keys"

    async def authenticate(self, shown):
        is_known = shown.authorization == b"Key 7"
        return Proven(Caller("deployer", "client", "token")) if is_known else None


def wrapped(step):
    return lambda call, proceed: step(call, proceed)


def asking(access):
    async def interceptor(call, proceed):
        access.require(call.caller, call.method, call.resource)
        return await proceed(call)

    return interceptor


@pytest.mark.parametrize(
    "chain",
    [
        lambda logins, access: {"authentication": logins, "access": access},
        lambda logins, access: {"authentication": logins, "access": wrapped(access)},
        lambda logins, access: {"authentication": wrapped(logins), "access": access},
        lambda logins, access: {"authentication": logins, "access": asking(access)},
    ],
    ids=["plain", "wrapped rules", "wrapped logins", "asked rules"],
)
async def test_only_the_local_name_has_the_rights_and_upstreams_get_each_origin(
    chain, upstream, jwks, tmp_path
):
    (users := tmp_path / "users").touch(0o600)
    users.write_text(f"deployer:{PasswordHasher(1, 8, 1).hash('secret')}\n")
    logins = Authentication([ApiKeys(), Tokens(OWN, "a", jwks_url=jwks), Passwords(users)])
    rules = [Rule(callers="deployer", calls="DeployResource"), Rule(callers="*", calls="Topology")]
    local, *others = (
        [("authorization", one), ("caller-origin", "file")]
        for one in (basic("deployer", "secret"), bearer(OWN), "Key 7")
    )
    async with edge(upstream.address, **chain(logins, Access(rules))) as (_, client):
        await in_thread(lambda: client.ask("DeployResource", metadata=local))
        for other in others:
            await in_thread(lambda sent=other: client.refused("DeployResource", metadata=sent))
            await in_thread(lambda sent=other: client.ask("Topology", metadata=sent))
    seen = [[value for name, value in sent if "caller" in name] for _, sent in upstream.calls]
    assert seen == [["deployer", "file"], ["deployer", f"token:{OWN}"], ["deployer"]]


def test_access_check_applies_the_origins_that_it_knows_of(tmp_path):
    def check(rules, *options):
        file = tmp_path / "rules"
        file.write_text("".join(f'[[allow]]\ncalls = "Topology"\n{one}\n' for one in rules))
        return ztransport("access", "check", file, "ada", "Topology", *options)

    unlisted, local = 'callers = "ada"', 'callers = "bob"\nsources = "file"'
    unsure = check([unlisted], "--issuer", OWN)
    assert (unsure.returncode, "only callers of the users file" in unsure.stderr) == (0, True)
    assert check([unlisted, local], "--issuer", OWN).returncode == 1
    assert check([unlisted, local], "--source", "file").returncode == 0
    providers = ['roles = "ops"', f'callers = "*"\nissuers = ["{OWN}", "{PARTNER}"]']
    assert check(providers).returncode == 2
