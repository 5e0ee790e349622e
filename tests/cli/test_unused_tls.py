"""A command warns of each TLS option that has no effect, and of no other."""

import pytest

import ztransport as zt
from ztransport.cli import tls_check
from ztransport.cli._edge_callers import CALLERS, authentication_of
from ztransport.cli._edge_upstream import UPSTREAM
from ztransport.cli._node import node_table
from ztransport.cli._server import BROKERS, SERVER, server_arguments
from ztransport.cli._settings import Settings
from ztransport.cli._unused_tls import check_unused_tls

TABLES = {
    "request": (),
    "broker": SERVER,
    "gateway": (*SERVER, *BROKERS),
    "edge": (*SERVER, *BROKERS, *UPSTREAM, *CALLERS),
}


def settings_of(command, words):
    options = dict(word.split("=") for word in f"private_key=key {words}".split())
    return Settings([*TABLES[command], *node_table("a")], options, list(options.items()))


@pytest.mark.parametrize(
    ("command", "words", "flags"),
    [
        ("broker", "", ""),
        ("broker", "trust=ca close_at_expiry=1", "--close-at-expiry --trust"),
        ("broker", "trust=ca crl=list close_at_expiry=1 client_auth=optional", ""),
        ("broker", "trust=ca crl=list allowed_identity=a", ""),
        ("broker", "trust=ca profile=strict", ""),
        ("broker", "client_private_key=k require_alpn=0", "--no-require-alpn --client-private-key"),
        ("broker", "client_private_key=k client_auth=required", ""),
        ("broker", "client_private_key=k client_auth=required trust=ca", "--client-private-key"),
        ("broker", "accept=plaintext client_auth=optional", "--client-auth --private-key"),
        ("gateway", "trust=ca client_private_key=k verify_hostname=0 require_alpn=0", ""),
        ("gateway", "crl=list", "--crl"),
        ("gateway", "crl=list client_auth=none", ""),
        ("gateway", "dial=plaintext trust=ca verify_hostname=0", "--no-verify-hostname --trust"),
        ("gateway", "profile=spiffe", ""),
        ("gateway", "profile=spiffe verify_hostname=1", "--verify-hostname"),
        ("edge", "upstream=a:1 trust=ca client_private_key=k", ""),
        ("edge", "upstream=a:1 require_alpn=0", "--no-require-alpn"),
        ("edge", "upstream_trust=ca trust=ca client_private_key=k", "--client-private-key --trust"),
        ("request", "trust=ca crl=list allowed_identity=a", ""),
        ("request", "accept=permissive client_auth=required", "--accept --client-auth"),
        ("request", "dial=plaintext trust=ca group=X25519", "--trust --private-key --group"),
    ],
)
def test_exactly_the_options_without_effect_are_logged(command, words, flags, caplog):
    check_unused_tls(settings_of(command, words))
    assert [each.partition(" has no effect")[0] for each in caplog.messages] == flags.split()


@pytest.mark.parametrize("command", ["gateway", "edge"])
def test_a_server_whose_list_checks_only_dialled_servers_names_the_missing_option(command, caplog):
    assert server_arguments(settings_of(command, "crl=list"))["tls"].crl_paths
    assert "no client is asked for a certificate: give --client-auth" in caplog.text


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("broker", ""),
        ("broker", "client_auth=none"),
        ("broker", "client_auth=required accept=plaintext"),
        ("gateway", "dial=plaintext"),
        ("edge", "dial=plaintext client_auth=none"),
        ("request", "dial=plaintext"),
    ],
)
def test_a_revocation_list_that_checks_nobody_is_refused(command, words):
    with pytest.raises(zt.ConfigurationError, match="--crl checks nobody, as"):
        check_unused_tls(settings_of(command, f"crl=list {words}"))


@pytest.mark.parametrize(("url", "is_unused"), [("file:keys", True), ("https://a.test", False)])
def test_the_trust_of_a_provider_needs_keys_that_are_fetched_with_tls(url, is_unused, caplog):
    words = f"issuer=https://a.test audience=a issuer_trust=ca jwks_url={url}"
    authentication_of(settings_of("edge", words))
    assert ("--issuer-trust has no effect" in caplog.text) == is_unused


def test_checking_files_reports_that_no_host_name_is_verified_anyway(authority, tmp_path):
    files = list(map(str, authority.issue(["a"]).write(tmp_path, "a")))
    found = tls_check.check(files, tls_check.Choices(verify_hostname=False))
    assert (found[-1].subject, tls_check.has_errors(found)) == ("--no-verify-hostname", False)
