"""`ztransport certs` and `ztransport tls check`: their files, findings and exit codes."""

from __future__ import annotations

import datetime
import json
import re
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

import ztransport as zt
from tests.support.commands import problems, ztransport
from tests.support.openssl import needs_openssl, shell
from ztransport import cli
from ztransport.certs import Authority, create_authority, load_authority
from ztransport.cli.tls_check import Choices, check, has_errors

TIMEOUT_S = 60


@pytest.fixture
def pki(tmp_path: Path) -> Path:
    """A folder with a CA and certificates for the nodes a and b."""
    folder = tmp_path / "pki"
    result = ztransport("certs", "init", folder, "a=127.0.0.1,localhost", "b=127.0.0.1")
    assert result.returncode == 0, result.stdout
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["pki", "."])
def test_git_stages_the_certificates_but_no_private_key(folder, tmp_path):
    def git(*words):
        return subprocess.check_output(["git", "-C", tmp_path, *words], text=True)

    git("init")
    (tmp_path / ".gitignore").write_text("*.log")
    (tmp_path / "own.log").touch()
    ztransport("certs", "init", tmp_path / folder, "a=127.0.0.1")
    ztransport("certs", "issue", tmp_path / folder, "b", "127.0.0.1")
    git("add", ".")
    staged = {Path(name).name for name in git("ls-files").split()}
    assert staged == {".gitignore", "ca.pem", "a.chain.pem", "b.chain.pem"}
    assert (tmp_path / folder / ".gitignore").read_text().count("ca.key") == 1


def config(folder: Path, node: str) -> zt.TLSConfig:
    return zt.TLSConfig(
        certificate_chain_path=folder / f"{node}.chain.pem",
        private_key_path=folder / f"{node}.key.pem",
        trust=(folder / "ca.pem",),
        client_auth="required",
        profile="strict",
    )


async def test_certificates_from_certs_init_and_certs_issue_work_for_mutual_tls(pki: Path) -> None:
    ztransport("certs", "issue", pki, "c", "127.0.0.1", "spiffe://cluster/c")
    async with (
        zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=config(pki, "a")) as server,
        zt.open_node(None, cluster="c", node_id="c", tls=config(pki, "c")) as client,
    ):
        server.handle("who", lambda message: ",".join(message.peer.identity.uri).encode())
        peer = await client.connect(server.address)
        assert await peer.request("who", b"") == b"spiffe://cluster/c"


def test_certs_init_writes_owner_only_keys_and_never_replaces_a_ca(pki: Path) -> None:
    for key in ("ca.key", "a.key.pem", "b.key.pem"):
        assert (pki / key).stat().st_mode & 0o777 == 0o600
    before = (pki / "ca.key").read_bytes()
    result = ztransport("certs", "init", pki)
    assert result.returncode == 2
    assert (pki / "ca.key").read_bytes() == before


@pytest.mark.parametrize("node", ["../out", "", "a/b"])
def test_certs_issue_refuses_a_node_name_that_is_empty_or_a_path(pki: Path, node: str) -> None:
    assert ztransport("certs", "issue", pki, node, "x").returncode == 2
    assert ztransport("certs", "issue", pki / "none", "a", "x").returncode == 2


def test_certs_show_prints_a_certificates_names_usages_and_ca_flag(pki: Path) -> None:
    result = ztransport("certs", "show", pki / "a.chain.pem", "--json")
    leaf, authority = json.loads(result.stdout)
    assert leaf["names"] == "127.0.0.1, localhost"
    assert leaf["usages"] == "serverAuth, clientAuth"
    assert (leaf["authority"], authority["authority"]) == ("no", "yes")
    assert "CN=cluster.local" in ztransport("certs", "show", pki / "ca.pem").stdout
    assert ztransport("certs", "show", pki / "a.key.pem").returncode == 2


@pytest.mark.parametrize("profile", ["standard", "strict", "zeebe"])
def test_certificates_from_certs_init_pass_tls_check_without_warnings(
    pki: Path, profile: str
) -> None:
    trust: list[str | Path] = ["--trust", pki / "ca.pem", "--profile", profile]
    result = ztransport("tls", "check", pki / "a.chain.pem", pki / "a.key.pem", *trust, "--json")
    assert result.returncode == 0, result.stdout
    assert set(problems(result)) == {"info"}


def test_tls_check_warns_of_a_critical_extension_that_peers_would_refuse(tmp_path: Path) -> None:
    """The chain is valid, but its CA has a critical extension that nodes do not support."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "policies")])
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    policies = x509.PolicyConstraints(require_explicit_policy=None, inhibit_policy_mapping=0)
    builder = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - day)
        .not_valid_after(now + day)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(policies, critical=True)
    )
    above = Authority(builder.sign(key, hashes.SHA256()), key)
    chain, own = above.issue(["127.0.0.1"]).write(tmp_path, "node")
    result = ztransport("tls", "check", chain, own, "--json")
    assert result.returncode == 0, result.stdout
    assert "policyConstraints" in " ".join(problems(result)["warning"])


@pytest.mark.parametrize(
    ("life", "left", "warns"), [(6, 2.1, False), (6, 1.9, True), (365, 31, False), (365, 29, True)]
)
def test_tls_check_warns_in_the_last_month_or_the_last_third_of_a_short_life(
    authority, tmp_path, life, left, warns
):
    end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(left)
    leaf = authority.issue(["a"], not_before=end - datetime.timedelta(life), not_after=end)
    result = ztransport("tls", "check", *leaf.write(tmp_path, "node"), "--json")
    assert ("expires soon" in result.stdout) == warns


def test_tls_check_reports_all_problems_of_its_files_in_one_run(
    authority: Authority, tmp_path: Path
) -> None:
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    leaf = authority.issue(["a"], not_before=now - 3 * day, not_after=now - day, usages=["client"])
    chain, key = leaf.write(tmp_path, "node")
    chain.write_bytes(chain.read_bytes().split(b"-----END CERTIFICATE-----\n")[0])
    chain.write_bytes(chain.read_bytes() + b"-----END CERTIFICATE-----\n")
    key.chmod(0o646)
    result = ztransport("tls", "check", chain, key, tmp_path / "gone.pem", "--json")
    assert result.returncode == 1
    found = problems(result)
    errors, warnings = " ".join(found["error"]), " ".join(found["warning"])
    for words in ("has expired at", "can be changed", "No such file"):
        assert words in errors
    for words in ("cannot be used to listen", "lacks the issuer"):
        assert words in warnings
    output = ztransport("tls", "check", chain, key).stdout
    assert "error   " in output
    assert "chmod 600" in output


def test_tls_check_reports_a_key_that_does_not_match_the_certificate(pki: Path) -> None:
    result = ztransport("tls", "check", pki / "a.chain.pem", pki / "b.key.pem", "--json")
    assert result.returncode == 1
    assert "is not the key of the first certificate" in " ".join(problems(result)["error"])


@needs_openssl
def test_tls_check_opens_an_encrypted_key_only_with_its_password(
    pki: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell("openssl pkcs8 -topk8 -in a.key.pem -out sealed.pem -passout pass:secret", pki)
    monkeypatch.setenv("ZT_TEST_PASSWORD", "secret")
    files: list[str | Path] = ["tls", "check", pki / "a.chain.pem", pki / "sealed.pem"]
    assert ztransport(*files, "--password", "env:ZT_TEST_PASSWORD").returncode == 0
    assert ztransport(*files).returncode == 1
    assert ztransport(*files, "--password", "secret").returncode == 2


@pytest.mark.slow
@needs_openssl
async def test_tls_check_reads_trust_as_a_node_does(pki: Path) -> None:
    shell("echo secret > password", pki)
    shell("openssl pkcs12 -export -nokeys -in ca.pem -out ca.p12 -passout pass:secret", pki)
    authority, both = load_authority(pki), pki / "both.pem"
    both.write_bytes(authority.certificate_pem + authority.revoke([]))
    store = ["--trust", pki / "ca.p12", "--password", f"file:{pki / 'password'}"]
    for options in (store, ["--trust", both, "--crl", both]):
        result = ztransport("tls", "check", pki / "a.chain.pem", pki / "a.key.pem", *options)
        assert result.returncode == 0, result.stdout
    tls = replace(config(pki, "a"), client_auth="none")
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=tls) as node:
        assert (await checked(node.address, *store)).returncode == 0


@pytest.mark.slow
@needs_openssl
def test_tls_check_accepts_sha_1_only_in_a_root(pki: Path) -> None:
    shell("openssl x509 -in ca.pem -signkey ca.key -sha1 -days 99 -out old.pem", pki)
    shell("openssl x509 -in a.chain.pem | cat - old.pem > chain.pem", pki)
    assert ztransport("tls", "check", pki / "chain.pem", "--trust", pki / "old.pem").returncode == 0
    assert "is signed with SHA1" in ztransport("tls", "check", pki / "old.pem").stdout


@needs_openssl
def test_tls_check_reports_an_unknown_algorithm(tmp_path: Path) -> None:
    key = "-newkey ec -pkeyopt ec_paramgen_curve:prime239v1 -nodes -keyout a.key"
    shell(f"openssl req -x509 {key} -subj /CN=a -out a.pem", tmp_path)
    assert "of an unknown kind" in ztransport("tls", "check", tmp_path / "a.pem").stdout


def leaf_with(authority, *extensions):
    """Return a leaf in DER that has only a name and these extensions."""
    key = ec.generate_private_key(ec.SECP256R1())
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    issuer = authority._certificate.subject
    builder = x509.CertificateBuilder(
        issuer, x509.Name([]), key.public_key(), 1, now - day, now + 99 * day
    )
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier("spiffe://c/a")])
    for extension in (names, *extensions):
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(authority._key, hashes.SHA256()).public_bytes(Encoding.DER)


def key_usage(*, signs=True, issues=False):
    return x509.KeyUsage(signs, False, True, False, False, issues, False, False, False)


ROLES = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
LEAVES = {
    "sound": ([ROLES, key_usage()], set()),
    "no roles": ([key_usage()], {"strict"}),
    "one role": (
        [x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), key_usage()],
        {"spiffe"},
    ),
    "no key usage": ([ROLES], {"strict", "spiffe"}),
    "may not sign": ([ROLES, key_usage(signs=False)], {"strict", "spiffe"}),
    "may issue": ([ROLES, key_usage(issues=True)], {"spiffe"}),
}


@pytest.mark.parametrize("name", LEAVES)
def test_tls_check_of_a_lone_leaf_fails_under_the_profiles_whose_nodes_refuse_it(
    name, authority, tmp_path
):
    extensions, refusing = LEAVES[name]
    (leaf := tmp_path / "leaf.der").write_bytes(leaf_with(authority, *extensions))
    for profile in ("standard", "strict", "spiffe", "zeebe", "grpcio"):
        assert has_errors(check([str(leaf)], Choices(profile))) == (profile in refusing), profile
        allowed = ("spiffe://c/a",)
        trust = (authority.certificate_pem,)
        peer = zt.TLSConfig(trust=trust, profile=profile, allowed_identities=allowed).load()
        with pytest.raises(zt.WrongKeyUsage) if profile in refusing else nullcontext():
            peer.verify_chain([leaf.read_bytes()])


async def checked(address: str, *options: str | Path):
    return await trio.to_thread.run_sync(
        lambda: ztransport("tls", "check", address, *options, "--json")
    )


@pytest.mark.slow
async def test_tls_check_of_an_address_reports_an_untrusted_or_unreachable_server(
    pki: Path,
) -> None:
    tls = zt.TLSConfig(
        certificate_chain_path=pki / "a.chain.pem", private_key_path=pki / "a.key.pem"
    )
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=tls) as node:
        address = node.address
        good = await checked(address, "--trust", pki / "ca.pem")
        assert (good.returncode, set(problems(good))) == (0, {"info"})
        (pki / "other.pem").write_bytes(create_authority("other").certificate_pem)
        bad = await checked(address, "--trust", pki / "other.pem")
        assert bad.returncode == 1
        assert "UntrustedIssuer" in " ".join(problems(bad)["error"])
        misnamed = await checked(address.replace("127.0.0.1", "127.0.0.2"), "--trust", "system")
        assert misnamed.returncode == 1
    gone = await checked(address, "--trust", pki / "ca.pem")
    assert "ConnectFailed" in " ".join(problems(gone)["error"])


async def test_tls_check_warns_of_a_listener_that_also_accepts_plaintext(pki: Path) -> None:
    settings = {"cluster": "c", "node_id": "a", "accept": "permissive"}
    async with zt.open_node("127.0.0.1:0", tls=config(pki, "a"), **settings) as node:  # type: ignore[arg-type]
        result = await checked(node.address, "--trust", pki / "ca.pem")
    assert result.returncode == 0
    assert "accepts plaintext as well as TLS" in problems(result)["warning"]


async def test_tls_check_only_warns_if_a_listener_requires_a_client_certificate(pki: Path) -> None:
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=config(pki, "a")) as node:
        result = await checked(node.address, "--trust", pki / "ca.pem")
    assert result.returncode == 0
    assert "a certificate is required" in " ".join(problems(result)["warning"])


@pytest.mark.slow
def test_a_missing_certificate_file_exits_with_2_and_a_one_line_error(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "from ztransport.cli import main; main()"]
    arguments = ["certs", "show", str(tmp_path / "none.pem")]
    done = subprocess.run(
        [*command, *arguments], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert done.returncode == cli.MISTAKE
    assert done.stderr.count("\n") == 1


BLOCKED = """
import sys
from importlib.abc import MetaPathFinder

class Blocked(MetaPathFinder):
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in {blocked}:
            raise ModuleNotFoundError(name, name=name)

sys.meta_path.insert(0, Blocked())
from ztransport.cli import main
main()
"""
BENCHMARK_MODULES = {"aiofastnet", "jinja2", "jsonschema", "matplotlib", "numpy", "uvloop", "yaml"}


def without(blocked: set[str], *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run the `ztransport` command as if the `blocked` modules were not installed."""
    command = [sys.executable, "-c", BLOCKED.format(blocked=blocked), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


@pytest.mark.slow
def test_certificate_commands_run_without_the_benchmarks_dependencies(tmp_path: Path) -> None:
    pki = tmp_path / "pki"
    for arguments in (
        ("certs", "init", pki, "a=127.0.0.1"),
        ("certs", "issue", pki, "b", "127.0.0.1"),
        ("certs", "show", pki / "b.chain.pem"),
        ("tls", "check", pki / "b.chain.pem", pki / "b.key.pem"),
    ):
        done = without(BENCHMARK_MODULES, *arguments)
        assert (done.returncode, done.stderr) == (0, ""), arguments


@pytest.mark.slow
@pytest.mark.parametrize("module", ["typer", "cryptography"])
def test_a_missing_dependency_is_reported_with_its_pip_command(module: str) -> None:
    done = without({module}, "certs", "init", "pki")
    assert done.returncode == cli.MISTAKE
    assert done.stderr == f"ztransport: no module {module}: pip install {module}\n"


# `ztransport certs` must keep keys private, and must not overwrite keys that are in use.


def certs(*arguments: str | Path):
    return ztransport("certs", *arguments)


def test_a_key_written_over_a_world_readable_file_is_readable_only_by_its_owner(
    tmp_path: Path,
) -> None:
    left = tmp_path / "b.key.pem"
    left.write_bytes(b"")
    left.chmod(0o644)
    with left.open("rb") as opened_before:
        _, key = create_authority("tests").issue(["b"]).write(tmp_path, "b")
        assert opened_before.read() == b""
    assert key.stat().st_mode & 0o777 == 0o600
    assert b"PRIVATE KEY" in key.read_bytes()
    assert {path.name for path in tmp_path.iterdir()} == {"b.chain.pem", "b.key.pem"}


def test_certs_issue_overwrites_a_nodes_key_only_with_the_replace_option(tmp_path: Path) -> None:
    assert certs("init", tmp_path, "a=127.0.0.1").returncode == 0
    key = tmp_path / "a.key.pem"
    before = key.read_bytes()
    assert re.search(
        r"a\.key\.pem exists already.*--replace", certs("issue", tmp_path, "a", "127.0.0.2").stderr
    )
    assert key.read_bytes() == before
    assert certs("issue", tmp_path, "a", "127.0.0.2", "--replace").returncode == 0
    assert key.read_bytes() != before


@pytest.mark.parametrize(
    "nodes", [["a"], ["a=x", "b="], ["a=x", "a=y"], ["a=x", "b=b\u00fccher.example"], ["../a=x"]]
)
def test_certs_init_with_invalid_arguments_creates_no_files(
    nodes: list[str], tmp_path: Path
) -> None:
    folder = tmp_path / "pki"
    assert certs("init", folder, *nodes).returncode == 2
    assert not folder.exists()
    assert certs("init", folder, "a=127.0.0.1").returncode == 0


def test_certs_init_refuses_to_overwrite_an_existing_node_key(tmp_path: Path) -> None:
    (tmp_path / "b.key.pem").write_text("in use")
    assert certs("init", tmp_path, "a=x", "b=x").returncode == 2
    assert [path.name for path in tmp_path.iterdir()] == ["b.key.pem"]


@pytest.mark.parametrize(("days", "output"), [(-0.001, None), (7, "warning: the CA"), (400, "")])
def test_certs_issue_reports_a_ca_that_ends_before_the_certificate(days, output, tmp_path):
    create_authority("own CA", days=days).write(tmp_path)
    result = ztransport("certs", "issue", tmp_path, "a", "127.0.0.1", "--days", "365")
    assert (tmp_path / "a.chain.pem").exists() == (output is not None)
    if output is None:
        assert "the CA expired on" in result.stderr
    else:
        assert result.stderr[:15] == output
