"""Reading TLS settings from Zeebe's YAML and environment variables, and errors in them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization as pem
from cryptography.hazmat.primitives.serialization import pkcs12

import ztransport as zt
from ztransport._zeebe.settings import Role
from ztransport._zeebe.spring import variable
from ztransport.certs import Authority

BROKER = "ZEEBE_BROKER_NETWORK_SECURITY_"
GATEWAY = "ZEEBE_GATEWAY_CLUSTER_SECURITY_"


@pytest.fixture
def folder(tmp_path: Path, authority: Authority) -> Path:
    """A directory with one node's certificate chain and key, as chain.pem and key.pem."""
    chain, key = authority.issue(["127.0.0.1"]).write(tmp_path, "node")
    chain.rename(tmp_path / "chain.pem")
    key.rename(tmp_path / "key.pem")
    return tmp_path


def read(
    folder: Path, yaml: str, role: Role = "broker", environ: dict[str, str] | None = None
) -> zt.TLSConfig | None:
    file = folder / "application.yaml"
    file.write_text(yaml)
    return zt.zeebe_security(file, role, environ or {}, base_dir=folder)


def section(text: str, path: str = "zeebe.broker.network.security") -> str:
    lines = [f"{'  ' * depth}{key}:" for depth, key in enumerate(path.split("."))]
    inner = [f"{'  ' * len(lines)}{line}" for line in text.splitlines()]
    return "\n".join([*lines, *inner])


PEM_FILES = "certificateChainPath: chain.pem\nprivateKeyPath: key.pem\n"
ENABLED = "enabled: true\n" + PEM_FILES


@pytest.mark.parametrize(
    ("last_line", "character"),
    [
        ("\xa0" * 8 + "clientAuth: required", "00A0 NO-BREAK SPACE"),
        (" " * 8 + "client\u200bAuth: required", "200B ZERO WIDTH SPACE"),
    ],
)
def test_a_key_with_an_invisible_character_is_refused(folder, last_line, character):
    with pytest.raises(zt.ConfigurationError, match=f"line 8: a key has .*{character}"):
        read(folder, f"{section(ENABLED)}\n{last_line}")


def test_values_and_comments_may_have_invisible_characters(folder):
    tls = read(folder, section(f"{ENABLED}privateKeyPassword: a\xa0b # c\xa0d"))
    assert tls.private_key_password == "a\xa0b"


@pytest.mark.parametrize(
    "path",
    [
        "zeebe.broker.network.securty",
        "zeebe.borker.netwrok.security",
        "camunda.security.transport-layer-securty.cluster",
    ],
)
def test_a_misspelt_security_section_is_refused(folder, path):
    with pytest.raises(zt.ConfigurationError, match="looks misspelt"):
        read(folder, section(ENABLED, path))
    with pytest.raises(zt.ConfigurationError, match="_ENABLED looks misspelt"):
        read(folder, "", environ={variable(f"{path}.enabled"): "true"})


@pytest.mark.parametrize("role", ["broker", "gateway"])
@pytest.mark.parametrize("path", ["zeebe.gateway.security", "zeebe.broker.gateway.security"])
def test_other_sections_and_variables_are_not_taken_for_misspellings(folder, role, path):
    service = {"ZEEBE_BROKERS_SERVICE_HOST": "10.0.0.1"}
    assert read(folder, section(ENABLED, path), role, service) is None


@pytest.mark.parametrize("text", ["", "enabled: false", "enabled:", "enabled: off", PEM_FILES])
def test_tls_is_off_unless_zeebes_settings_set_enabled_to_true(folder: Path, text: str) -> None:
    assert read(folder, section(text) if text else "") is None


@pytest.mark.parametrize(
    ("role", "path"),
    [
        ("broker", "zeebe.broker.network.security"),
        ("gateway", "zeebe.gateway.cluster.security"),
    ],
)
def test_broker_and_gateway_each_read_only_their_own_yaml_section(
    folder: Path, role: Role, path: str
) -> None:
    config = read(folder, section(ENABLED, path), role)
    assert config is not None
    assert config.certificate_chain_path == folder / "chain.pem"
    assert config.private_key_path == folder / "key.pem"
    assert (config.profile, config.trust, config.client_auth) == ("zeebe", ("chain",), "none")
    config.load()
    other: Role = "gateway" if role == "broker" else "broker"
    assert read(folder, section(ENABLED, path), other) is None


def test_environment_variables_override_the_yaml_file(folder: Path) -> None:
    wrong = section("enabled: false\ncertificateChainPath: no\nprivateKeyPath: no")
    given = {
        "ENABLED": "TRUE",
        "CERTIFICATECHAINPATH": "chain.pem",
        "PRIVATEKEYPATH": str(folder / "key.pem"),
    }
    roles: list[tuple[Role, str]] = [("broker", BROKER), ("gateway", GATEWAY)]
    for role, prefix in roles:
        variables = {prefix + name: value for name, value in given.items()}
        config = read(folder, wrong, role, variables)
        assert config is not None
        config.load()
        assert zt.zeebe_security(None, role, variables, folder) == config
    off = {BROKER + "ENABLED": "false"}
    assert read(folder, section(ENABLED), environ=off) is None


DOTTED = """
zeebe.broker.network.security.enabled: true
zeebe.broker.network.security.certificateChainPath: chain.pem
zeebe.broker.network.security.privateKeyPath: key.pem
"""


@pytest.mark.parametrize(
    "yaml",
    [
        DOTTED,
        section(
            "enabled: yes\ncertificate-chain-path: chain.pem\nprivate_key_path: '${K:key.pem}'"
        ),
        section("enabled: false") + "\n---\n" + section(ENABLED),
    ],
    ids=["dotted", "kebab", "documents"],
)
def test_spring_dotted_keys_kebab_case_and_multiple_documents_are_understood(
    folder: Path, yaml: str
) -> None:
    config = read(folder, yaml)
    assert config is not None
    config.load()


def test_relative_paths_resolve_against_the_working_directory_by_default(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(folder)
    read(folder, section(ENABLED))
    config = zt.zeebe_security("application.yaml", environ={})
    assert config is not None
    assert config.private_key_path == folder / "key.pem"


@pytest.mark.slow
def test_a_pkcs12_key_store_supplies_both_key_and_chain(folder: Path, authority: Authority) -> None:
    leaf = authority.issue(["127.0.0.1"])
    key: Any = pem.load_pem_private_key(leaf.key_pem, None)
    certificates = x509.load_pem_x509_certificates(leaf.chain_pem)
    store = pkcs12.serialize_key_and_certificates(
        b"node", key, certificates[0], certificates[1:], pem.BestAvailableEncryption(b"12345")
    )
    (folder / "store.p12").write_bytes(store)
    yaml = section("enabled: true\nkeyStore:\n  filePath: store.p12\n  password: 12345")
    config = read(folder, yaml)
    assert config is not None
    config.load()
    assert "12345" not in repr(config)
    changed = {BROKER + "KEYSTORE_PASSWORD": "another"}
    wrong = read(folder, yaml, environ=changed)
    assert wrong is not None
    with pytest.raises(zt.ConfigurationError, match="store.p12.*it is wrong"):
        wrong.load()
    with pytest.raises(zt.ConfigurationError, match="keyStore.filePath.*choose one"):
        read(folder, yaml + "\n" + " " * 8 + "certificateChainPath: chain.pem")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("enabled: true", "certificateChainPath .*is not set"),
        ("enabled: true\ncertificateChainPath: chain.pem", "privateKeyPath .*is not set"),
        ("enabled: true\ncertificateChainPath: no.pem", "certificateChainPath .*no.pem"),
        (ENABLED.replace("key.pem", "no.pem"), "privateKeyPath .*no.pem"),
        ("enabled: true\nkeyStore:\n  filePath: no.p12", "keyStore.filePath .*no.p12"),
        ("enabled: perhaps", "enabled .*true or false"),
        ("enabled: true\ncertificateChainPath: ${NOWHERE}", "refers to NOWHERE"),
        ("enabled: true\nkeyPath: key.pem", "no key 'keypath'; it has enabled,"),
        (ENABLED + "privateKeyPassword: env:NOWHERE", "NOWHERE"),
        (ENABLED + "profile: lax", "profile"),
    ],
)
def test_invalid_zeebe_tls_settings_are_named_in_the_error(
    folder: Path, text: str, words: str
) -> None:
    with pytest.raises(zt.ConfigurationError, match=words):
        read(folder, section(text))


@pytest.mark.slow
def test_a_missing_malformed_or_oversized_settings_file_is_rejected(folder: Path) -> None:
    with pytest.raises(zt.ConfigurationError, match="No such file"):
        zt.zeebe_security(folder / "none.yaml", environ={})
    for text in ("a: [secret", "password: !!python/object/apply:os.system ['true']", "[" * 5000):
        with pytest.raises(zt.ConfigurationError, match="is not YAML") as raised:
            read(folder, text)
        assert "secret" not in str(raised.value)
    with pytest.raises(zt.ConfigurationError, match="larger than"):
        read(folder, "#" * (1 << 20) + "\n")
    with pytest.raises(zt.ConfigurationError, match="role"):
        zt.zeebe_security(None, "client")  # type: ignore[arg-type]


def test_ztransport_specific_keys_are_read_from_zeebes_security_section(folder: Path) -> None:
    yaml = section(
        ENABLED
        + "trust: [chain, ca.pem]\nclientAuth: required\nverifyHostname: false\nprofile: strict\n"
        + "allowedIdentities: '*.example, !bad.example'\ncrlPaths: [ca.crl]\n"
        + "privateKeyPassword: file:password"
    )
    config = read(folder, yaml)
    assert config is not None
    assert config.trust == ("chain", folder / "ca.pem")
    assert config.client_auth == "required"
    assert not config.verify_hostname
    assert config.profile == "strict"
    assert config.allowed_identities == ("*.example", "!bad.example")
    assert config.crl_paths == (folder / "ca.crl",)
    assert config.private_key_password == folder / "password"


ON, OFF = section(ENABLED), section("enabled: false")
UNIFIED = section(
    "enabled: true\ncertificate-chain-path: chain.pem\ncertificate-private-key-path: key.pem",
    "camunda.security.transport-layer-security.cluster",
)
KEY = "zeebe.broker.network.security.enabled"


def on_profile(profile, text):
    return f"\n---\nspring.config.activate.on-profile: '{profile}'\n{text}"


@pytest.mark.parametrize(
    ("yaml", "environ"),
    [
        (ON + on_profile("dev", OFF), {}),
        (ON + on_profile("!prod", OFF), {"SPRING_PROFILES_ACTIVE": "broker, prod"}),
        ("spring.profiles.active: ${P:prod}\n" + OFF + on_profile("test,prod", ON), {}),
        (ON + on_profile("a & b", "logging.level.root: debug"), {}),
        (ON + "\nspring.config.import: optional:file:absent.yaml", {}),
        (ON.replace("true", "${A:${B:true}}"), {}),
        (ON.replace("true", "${my.tls:${UNSET}}"), {"MY_TLS": "on"}),
        ("file: chain\n" + ON.replace("chain.pem", "${file}.pem"), {}),
        ("x: &on {enabled: true}\n" + section("<<: *on\nkeyStore:\n" + PEM_FILES), {}),
        (UNIFIED, {}),
        (section(PEM_FILES), {KEY: "true"}),
        (section(PEM_FILES), {"CAMUNDA_SECURITY_TRANSPORTLAYERSECURITY_CLUSTER_ENABLED": "true"}),
    ],
)
def test_spring_profiles_placeholders_and_aliases_can_enable_tls(folder, yaml, environ):
    assert read(folder, yaml, environ=environ) == read(folder, ON) is not None


@pytest.mark.parametrize(
    ("yaml", "environ", "expected_text"),
    [
        (ON + "\nzeebe:\n  a: 1", {}, "duplicate key 'zeebe'"),
        (f"{ON}\n{KEY}: false", {}, "twice"),
        (f"{KEY}=true", {}, "not a YAML mapping"),
        (f"{OFF}\n{UNIFIED}", {}, "differ"),
        ("zeebe.broker.network.security: true", {}, "has no key"),
        (on_profile("a | b", ON), {}, "expression"),
        (on_profile("broker", ON), {}, "implicit profile broker"),
        ("spring.profiles.group.a: b" + on_profile("b", ON), {}, "not supported"),
        (f"{ON}\n---\nspring.profiles: dev\n{OFF}", {}, "spring.profiles"),
        ("spring.config.import: file:application-prod.yaml", {}, "application-prod.yaml"),
        ("spring.config.import: optional:configtree:secrets/", {}, "spring.config.import"),
        ("", {"SPRING_PROFILES_ACTIVE": "prod"}, "application-prod.yaml"),
        ("", {"SPRING_CONFIG_ADDITIONALLOCATION": "more.properties"}, "more.properties"),
        ("", {"SPRING_APPLICATION_JSON": f'{{"{KEY}": true}}'}, "SPRING_APPLICATION_JSON"),
        ("", {"JAVA_OPTS": f"-Xmx1g -D{KEY}=true"}, "JAVA_OPTS"),
        (ON, {BROKER + "ENABLED": ""}, "is empty"),
        (ON, {BROKER + "VERIFYHOSTNAME": ""}, "is empty"),
        (ON, {BROKER + "ALLOWEDIDENTITIES": ","}, "is empty"),
        (ON, {BROKER + "CLIENTAUHT": "required"}, "SECURITY_CLIENTAUHT"),
        ("a: ${a}${a}\n" + ON.replace("true", "${a}"), {}, "circular"),
    ],
)
def test_unsupported_or_ambiguous_spring_configuration_is_rejected_by_name(
    folder, yaml, environ, expected_text
):
    (folder / "application-prod.yaml").write_text(ON)
    (folder / "more.properties").write_text(f"{KEY} = true")
    with pytest.raises(zt.ConfigurationError, match=expected_text):
        read(folder, yaml, environ=environ)


def test_environment_variables_follow_springs_relaxed_binding(folder):
    given = {"CLIENT_AUTH": "required", "ALLOWEDIDENTITIES_1_": "b", "ALLOWEDIDENTITIES_0": "a"}
    config = read(folder, ON, environ={BROKER + name: value for name, value in given.items()})
    assert (config.client_auth, config.allowed_identities) == ("required", ("a", "b"))
    environ = {"CAMUNDA_CLUSTER_MEMBERSHIP_PROBETIMEOUT": "1s"}
    assert zt.zeebe_membership(None, environ=environ).probe_timeout_ms == 1_000


@pytest.mark.parametrize(("yaml", "why"), [(OFF, "is false"), ("a: 1", "is not set in")])
def test_the_reason_why_tls_is_off_is_logged(folder, caplog, yaml, why):
    assert read(folder, yaml) is None
    assert f"TLS is off: {KEY} ({BROKER}ENABLED) {why}" in caplog.text
