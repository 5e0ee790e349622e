"""Readiness, outages and groups with a real LDAP directory."""

import signal

import ldap3
import pytest
import trio

import ztransport as zt
from tests.support.edge_identities import basic
from tests.support.ldap import DOMAIN, slapd
from tests.support.upstreams import edge, upstream
from tests.support.waiting import until
from ztransport.cli._edge_service import EdgeService
from ztransport.edge import directory, passwords
from ztransport.edge.authentication import Authentication, Certificates, Shown
from ztransport.grpc import Status

__all__ = ["slapd", "upstream"]

pytestmark = pytest.mark.slow

USER_DN = {"user_dn": f"uid={{name}},{DOMAIN}"}


def ldap(slapd, **options):
    return directory.Directory(f"ldaps://127.0.0.1:{slapd.ports[1]}", trust=slapd.trust, **options)


def login(name, password="pw"):
    return Shown(basic(name, password).encode(), None)


async def refusals(authenticator, logins):
    codes = []

    async def attempt(shown):
        with pytest.raises(zt.Rejected) as raised:
            await authenticator.authenticate(shown)
        codes.append(raised.value.code)

    async with trio.open_nursery() as tasks:
        for shown in logins:
            tasks.start_soon(attempt, shown)
    return codes


@pytest.fixture(scope="module")
def jsmith(slapd):
    admin = ldap3.Connection(f"ldap://127.0.0.1:{slapd.ports[0]}", DOMAIN, "admin", auto_bind=True)
    person = {"cn": "J", "sn": "S", "userPassword": "pw", "mail": "j@example.org"}
    assert admin.add(f"uid=JSmith,{DOMAIN}", "inetOrgPerson", person)
    for group, member in ("exact", "JSmith"), ("lower", "jsmith"), ("other", "JSmithy"):
        assert admin.add(
            f"cn={group},{DOMAIN}", "posixGroup", {"gidNumber": 1, "memberUid": member}
        )
    admin.unbind()


@pytest.mark.usefixtures("jsmith")
@pytest.mark.parametrize(
    "options", [USER_DN, {"user_base": DOMAIN}, {"user_base": DOMAIN, "name_attribute": "uid"}]
)
async def test_posix_groups_are_found_whatever_the_case_of_the_name(slapd, options):
    for name in "JSmith", "jsmith", "JSMITH":
        proven = await ldap(slapd, group_base=DOMAIN, **options).authenticate(login(name))
        assert (proven.caller.name, proven.caller.groups) == ("jsmith", {"exact", "lower"})


@pytest.mark.parametrize("base", [f"ou=far, {DOMAIN}", " ou = far ,  dc = example"])
async def test_a_base_may_have_spaces_and_a_filter_needs_no_parentheses(slapd, base):
    filters = {"user_filter": "uid={name}", "group_filter": "&(cn=*)(member={dn})"}
    found = ldap(slapd, user_base=base, group_base=f" {DOMAIN}", **filters)
    await found.check()
    proven = await found.authenticate(login("grace", "e=mc²"))
    assert (proven.caller.name, proven.caller.groups) == ("grace", {"ops"})
    for name in "ada", "gr*", "x)(uid=grace":
        assert await found.authenticate(login(name, "e=mc²")) is None


@pytest.mark.parametrize("dn", [r"cn=a\, b=c,dc=x", "ou=Sales, Europe,dc=x", r"cn=a\ ,dc=x"])
def test_spaces_in_the_values_of_a_base_are_kept(dn):
    assert directory._without_spaces(dn) == dn


@pytest.mark.usefixtures("jsmith")
async def test_a_group_attribute_that_no_group_has_is_reported(slapd, caplog):
    await ldap(slapd, **USER_DN, group_base=DOMAIN, group_attribute="cm").find("jsmith", "pw")
    assert "--group-attribute" in caplog.text


async def test_a_disabled_account_is_refused_and_is_no_outage(slapd):
    found = ldap(slapd, user_dn="uid={name},dc=disabled")
    assert await found.authenticate(login("ada")) is None
    assert found._outages.checks == {"done": 1, "failed": 0}


async def test_a_user_with_too_many_groups_is_logged_with_the_size_limit(slapd, caplog):
    admin = ldap3.Connection(f"ldap://127.0.0.1:{slapd.ports[0]}", DOMAIN, "admin", auto_bind=True)
    admin.add(
        dn := f"uid=many,{DOMAIN}", "inetOrgPerson", {"cn": "M", "sn": "M", "userPassword": "pw"}
    )
    for group in "one", "two":
        admin.add(f"cn={group},{DOMAIN}", "groupOfNames", {"member": dn})
    admin.unbind()
    found = ldap(slapd, **USER_DN, group_base=DOMAIN)
    assert await refusals(found, [login("many")]) == [Status.UNAVAILABLE]
    assert "raise the directory's size limit" in caplog.text


async def test_an_edge_is_unready_until_it_has_reached_its_only_directory(
    slapd, upstream, monkeypatch
):
    def checks():
        samples = EdgeService(running, None, None).snapshot()
        return {labels[1]: n for name, labels, n in samples if name == "directory_checks_total"}

    monkeypatch.setattr(directory, "_RETRY_SECONDS", 0.01)
    slapd.stop()
    assert not Authentication([ldap(slapd, **USER_DN), Certificates()]).problem
    logins = Authentication([ldap(slapd, **USER_DN)])
    async with edge(upstream.address, authentication=logins) as (running, _):
        await until(lambda: checks()["failed"] > 1)
        assert "has not answered yet" in running._problems()[0]
        slapd.start()
        await until(lambda: running.is_healthy)
        assert checks()["done"] == 1
        slapd.stop()
        assert await refusals(logins._directories[0], [login("ada")]) == [Status.UNAVAILABLE]
        assert running.is_healthy
    slapd.start()


async def test_all_logins_that_wait_for_a_hung_directory_share_its_failure(slapd, monkeypatch):
    monkeypatch.setattr(directory, "ANSWER_SECONDS", 1)
    hung = ldap(slapd, **USER_DN)
    slapd.process.send_signal(signal.SIGSTOP)
    try:
        codes = await refusals(hung, [login(f"user{number % 10}") for number in range(30)])
    finally:
        slapd.process.send_signal(signal.SIGCONT)
    assert codes == [Status.UNAVAILABLE] * 30
    assert hung._outages.checks["failed"] <= passwords.CHECKS_MAX


async def test_a_failure_that_one_login_causes_is_shared_only_with_its_repeats(slapd, monkeypatch):
    def log_in(name, password):
        if name == "eve":
            raise zt.ConnectFailed("it answers unwillingToPerform")
        return original(name, password)

    found = ldap(slapd, **USER_DN)
    original = found._log_in
    monkeypatch.setattr(found, "_log_in", log_in)
    monkeypatch.setattr(found, "_checks", trio.CapacityLimiter(1))
    async with trio.open_nursery() as tasks:
        tasks.start_soon(refusals, found, [login("eve") for _ in range(5)])
        await until(lambda: found._outages._waiting or found._outages.checks["failed"])
        assert await found.authenticate(login("ada"))
    assert found._outages.checks == {"done": 1, "failed": 1}
