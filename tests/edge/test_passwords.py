"""Names and passwords at the edge: the file of `ztransport users`, and a real LDAP directory."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import trio
from argon2 import PasswordHasher
from argon2.exceptions import VerificationError
from argon2.low_level import error_to_str, lib

import ztransport as zt
from tests.support.commands import ztransport
from tests.support.edge_identities import METHOD, basic, edge
from tests.support.ldap import DOMAIN, Slapd
from tests.support.ldap import slapd as slapd
from ztransport.edge import _watched, passwords
from ztransport.edge.authentication import Authentication, Shown
from ztransport.edge.directory import Directory
from ztransport.edge.passwords import Basic, Passwords

UNAUTHENTICATED, UNAVAILABLE = "UNAUTHENTICATED", "UNAVAILABLE"
COMMAND = (sys.executable, "-c", "from ztransport.cli import main; main()")


def users(*arguments: str | Path, typed: str = ""):
    return ztransport("users", *arguments, stdin=typed)


def test_suggested_commands_quote_paths_and_names(tmp_path: Path) -> None:
    def suggested(*arguments: str | Path) -> list[str]:
        return shlex.split(users(*arguments).stderr.split("`")[1])

    file, name = tmp_path / "My users", "o'brien"
    assert suggested("list", file)[2:] == ["set", str(file), "NAME"]
    file.write_text(f"{name}:{PasswordHasher(1, 8, 1).hash('a')}\n")
    file.chmod(0o666)
    assert suggested("list", file) == ["chmod", "go-w", str(file)]
    file.chmod(0o600)
    assert suggested("retire-secret", file, name)[2:] == ["add-secret", str(file), name]
    assert suggested("remove", file, "ada")[2:] == ["list", str(file)]


def credentials(name: str, password: str) -> Shown:
    return Shown(basic(name, password).encode(), None)


@pytest.mark.slow
async def test_changes_to_the_users_file_apply_while_the_edge_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_watched, "LOOK_SECONDS", 0.0)
    monkeypatch.setattr(_watched, "WRITTEN_SECONDS", 0.0)
    file = tmp_path / "users"
    assert users("set", file, "ada", typed="first: ä\n").returncode == 0
    assert users("set", file, "bob", typed="other\n").returncode == 0
    assert file.stat().st_mode & 0o777 == 0o600
    assert users("list", file).stdout == "ada\nbob\n"
    assert "first" not in file.read_text()
    authenticator = Passwords(file)
    async with edge(Authentication([authenticator])) as dial:
        client = dial()
        first, second = basic("ada", "first: ä"), basic("ada", "second")
        for _ in range(2):
            assert await client.caller(first) == "ada user password"
        texts = set()
        for name, password in (("ada", "wrong"), ("eve", "other"), ("ada", ""), ("", "")):
            code, text = await client.refusal(basic(name, password))
            assert code == UNAUTHENTICATED
            texts.add(text)
        assert len(texts) == 1, "the error reveals which names exist"
        for header in ("Basic !", "Basic YQ==", "Basic /w=="):
            assert "send base64" in (await client.refusal(header))[1]
        assert users("set", file, "ada", typed="second\n").returncode == 0
        assert (await client.refusal(first))[0] == UNAUTHENTICATED
        assert await client.caller(second) == "ada user password"
        assert users("remove", file, "ada").returncode == 0
        assert (await client.refusal(second))[0] == UNAUTHENTICATED
        assert await client.caller(basic("bob", "other")) == "bob user password"


@pytest.mark.slow
@pytest.mark.parametrize("code", [lib.ARGON2_MEMORY_ALLOCATION_ERROR, lib.ARGON2_THREAD_FAIL])
async def test_a_check_that_lacks_memory_or_threads_does_not_make_a_password_wrong(
    tmp_path: Path, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> bool:
        raise VerificationError(error_to_str(code))

    assert users("set", tmp_path / "users", "ada", typed="right\n").returncode == 0
    authenticator = Passwords(tmp_path / "users")
    with monkeypatch.context() as patch:
        patch.setattr(PasswordHasher, "verify", fail)
        with pytest.raises(zt.Rejected, match="cannot be checked now"):
            await authenticator.authenticate(credentials("ada", "right"))
    assert await authenticator.authenticate(credentials("ada", "right"))


@pytest.mark.slow
async def test_a_broken_users_file_fails_startup_but_later_keeps_the_loaded_users(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_watched, "LOOK_SECONDS", 0.0)
    monkeypatch.setattr(_watched, "WRITTEN_SECONDS", 0.0)
    file = tmp_path / "users"
    with pytest.raises(zt.ConfigurationError, match="No such file .* make it with"):
        Passwords(file)
    users("set", file, "ada", typed="pw\n")
    good = file.read_text()
    for text in ("ada\n", f":{good[4:]}", "ada:$2b$12$bcrypt\n", good.replace("2id", "2i")):
        file.write_text(text)
        with pytest.raises(zt.ConfigurationError, match=f"{file}:1: .*ztransport users set"):
            Passwords(file)
    file.write_text(good)
    file.chmod(0o666)
    with pytest.raises(zt.ConfigurationError, match="chmod go-w"):
        Passwords(file)
    file.chmod(0o600)
    authenticator = Passwords(file)
    assert await authenticator.authenticate(credentials("ada", "pw"))
    file.unlink()
    for _ in range(3):
        assert await authenticator.authenticate(credentials("ada", "pw"))
    (line,) = caplog.messages
    assert "what it held before stays in force" in line


@pytest.mark.slow
async def test_concurrent_calls_with_the_same_password_share_their_hash_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many concurrent calls cause at most CHECKS_MAX password hash computations."""
    file = tmp_path / "users"
    users("set", file, "ada", typed="pw\n")
    authenticator, count = Passwords(file), 0
    check = authenticator._is_right

    def counted(hashed: str, password: str) -> bool:
        nonlocal count
        count += 1
        return check(hashed, password)

    monkeypatch.setattr(authenticator, "_is_right", counted)

    async def call() -> None:
        assert await authenticator.authenticate(credentials("ada", "pw"))

    async with trio.open_nursery() as nursery:
        for _ in range(200):
            nursery.start_soon(call)
    assert 1 <= count <= passwords.CHECKS_MAX


@pytest.mark.slow
async def test_password_checks_beyond_the_queue_limit_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(passwords, "WAITING_MAX", 3)
    users("set", tmp_path / "users", "ada", typed="pw\n")
    authenticator = Passwords(tmp_path / "users")
    outcomes: list[object] = []

    async def call(number: int) -> None:
        try:
            outcomes.append(await authenticator.authenticate(credentials("eve", f"guess {number}")))
        except zt.Rejected as refusal:
            outcomes.append(refusal.code)

    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(call, number)
    assert outcomes.count(None) == passwords.CHECKS_MAX + 3
    assert outcomes.count(8) == 15


async def test_password_guessing_on_one_connection_does_not_block_other_users() -> None:
    class Slow(Basic):
        accepts = "names and passwords"

        async def find(self, name: str, password: str) -> tuple[str, float] | None:
            if name == "eve":
                guessed.set()
                await trio.sleep_forever()
            return (name, 60.0) if password == "right" else None

        async def check(self) -> None:
            """This authenticator has no configuration to check."""

    guessed = trio.Event()
    async with edge(Authentication([Slow()])) as dial:
        guess = dial().channel.unary_unary(f"/{METHOD}")
        guesses = [
            guess.future(b"", metadata=[("authorization", basic("eve", f"{number}"))])
            for number in range(50)
        ]
        await guessed.wait()
        for name in ("ada", "bob"):
            assert await dial().caller(basic(name, "right")) == f"{name} user password"
        for future in guesses:
            future.cancel()


def test_users_command_errors_are_one_line_with_exit_code_2(tmp_path: Path) -> None:
    file = tmp_path / "users"
    for arguments, typed, expected in (
        (["set", file, "a:b"], "pw\n", "is no name"),
        (["set", file, "ada"], "", "has no password"),
        (["set", tmp_path / "no/users", "ada"], "pw\n", "make it first"),
        (["list", file], "", "make it with"),
        (["remove", file, "ada"], "", "has no 'ada'"),
    ):
        done = users(*arguments, typed=typed)
        assert (done.returncode, done.stdout) == (2, "")
        assert done.stderr.startswith("ztransport: ")
        assert expected in done.stderr
        assert done.stderr.count("\n") == 1


@pytest.mark.slow
def test_concurrent_users_commands_lose_no_update(tmp_path: Path) -> None:
    file, names = tmp_path / "users", [f"user{number}" for number in range(6)]
    command = [*COMMAND, "users", "set", str(file)]
    running = [
        subprocess.Popen([*command, name], stdin=subprocess.PIPE, text=True) for name in names
    ]
    for process in running:
        process.communicate("pw\n")
        assert process.returncode == 0
    assert sorted(users("list", file).stdout.split()) == names


@pytest.mark.parametrize("scheme", ["ldap", "ldaps"])
async def test_ldap_bind_authenticates_users_and_survives_a_directory_outage(
    scheme: str, slapd: Slapd, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"{scheme}://localhost:{slapd.ports[scheme == 'ldaps']}"
    directory = Directory(url, f"uid={{name}},{DOMAIN}", trust=slapd.trust)
    await directory.check()
    with pytest.raises(zt.ConfigurationError, match="is not trusted.*Set trust to"):
        await Directory(url, f"uid={{name}},{DOMAIN}").check()
    async with edge(Authentication([directory])) as dial:
        client = dial()
        for name in ("ada", "ADA", " ada "):
            assert await client.caller(basic(name, "pw")) == "ada user password"
        for name, password in (
            ("ada", "wrong"),
            ("ada", ""),
            ("", ""),
            ("", "pw"),
            ("eve", "pw"),
            (f"ada,{DOMAIN}", "pw"),
            ("ada+cn=Ada", "pw"),
            ("*", "pw"),
            ("#04", "pw"),
            ("ada\0", "pw"),
        ):
            assert (await client.refusal(basic(name, password)))[0] == UNAUTHENTICATED, name
        slapd.stop()
        assert await client.caller(basic("ada", "pw")) == "ada user password"
        for _ in range(2):
            code, text = await client.refusal(basic("ada", "another"))
            assert (code, "call again later" in text) == (UNAVAILABLE, True)
        (line,) = caplog.messages
        assert f"cannot reach {url}" in line
        assert "another" not in line
        await directory.check()
        slapd.start()
        assert (await client.refusal(basic("ada", "another")))[0] == UNAUTHENTICATED


async def test_a_users_file_and_an_ldap_directory_can_be_combined(
    slapd: Slapd, tmp_path: Path
) -> None:
    """A typical setup: programs have passwords in the file, people in the directory."""
    file = tmp_path / "users"
    users("set", file, "worker", typed="own\n")
    url = f"ldaps://localhost:{slapd.ports[1]}"
    directory = Directory(url, f"uid={{name}},{DOMAIN}", trust=slapd.trust)
    async with edge(Authentication([Passwords(file), directory])) as dial:
        assert await dial().caller(basic("worker", "own")) == "worker user password"
        assert await dial().caller(basic("ada", "pw")) == "ada user password"
        assert (await dial().refusal(basic("worker", "pw")))[0] == UNAUTHENTICATED


@pytest.mark.parametrize(
    ("url", "user_dn"),
    [("https://a", "uid={name}"), ("ldaps://", "uid={name}"), ("ldaps://a", "uid=name")],
)
def test_an_invalid_ldap_url_or_user_dn_is_rejected(url: str, user_dn: str) -> None:
    with pytest.raises(zt.ConfigurationError, match="write"):
        Directory(url, user_dn)


def searching(slapd: Slapd, **choices: object) -> Directory:
    usual = {"user_base": DOMAIN, "group_base": DOMAIN, "bind_dn": DOMAIN, "bind_password": "admin"}
    return Directory(f"ldap://127.0.0.1:{slapd.ports[0]}", trust=slapd.trust, **usual | choices)


@pytest.mark.parametrize("account", [{}, {"bind_dn": None, "bind_password": None}])
async def test_ldap_search_then_bind_finds_names_and_groups(slapd: Slapd, account: dict) -> None:
    either = "(|(uid={name})(mail={name})(sn={name}))"
    found = searching(slapd, user_filter=either, name_attribute="uid", **account)
    await found.check()
    for login in ("GRACE", "g@example.org"):
        caller = (await found.authenticate(credentials(login, "e=mc²"))).caller
        assert (caller.name, caller.groups) == ("grace", {"ops"})
    assert not (await found.authenticate(credentials("ada", "pw"))).caller.groups
    for login, password in ("grace", "pw"), ("ad*", "pw"), ("x)(uid=ada", "pw"), ("L", "pw"):
        assert await found.authenticate(credentials(login, password)) is None


@pytest.mark.parametrize(
    ("mistake", "expected_text"),
    [
        ({"bind_password": "wrong"}, "check bind_password"),
        ({"user_base": f"ou=none,{DOMAIN}"}, "noSuchObject"),
        ({"group_base": "no dn"}, "no dn"),
        ({"user_filter": "(uid={name}"}, "check its base and filter"),
    ],
)
async def test_an_invalid_ldap_search_fails_the_startup_check(
    slapd: Slapd, mistake: dict, expected_text: str
) -> None:
    with pytest.raises(zt.ConfigurationError, match=expected_text):
        await searching(slapd, **mistake).check()
