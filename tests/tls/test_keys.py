"""Private keys: passwords, callbacks, and damaged or weak keys. See also test_key_formats.py."""

from __future__ import annotations

import base64
import contextlib
import datetime
import hashlib
import hmac
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import PrivateFormat, pkcs12

import ztransport as zt
from tests.support.key_formats.forms import PASSWORD, Pair, pair, sealed_by_pbes2
from tests.support.openssl import needs_openssl, openssl
from ztransport import certs
from ztransport._tls.settings import read_password


@pytest.fixture(scope="module")
def p256() -> Pair:
    return pair(ec.generate_private_key(ec.SECP256R1()))


@pytest.fixture(scope="module")
def rsa2048() -> Pair:
    return pair(rsa.generate_private_key(65537, 2048))


def load(own: Pair, key: bytes, password: Any = None, **choices: Any) -> None:
    zt.TLSConfig(
        certificate_chain=own.chain, private_key=key, private_key_password=password, **choices
    ).load()


def refusal(own: Pair, key: bytes, password: Any = None, **choices: Any) -> str:
    with pytest.raises(zt.ConfigurationError) as raised:
        load(own, key, password, **choices)
    text = str(raised.value) + repr(raised.value)
    for secret in (PASSWORD.decode(), *own.secrets()[1:3]):
        assert secret not in text
    assert text.startswith(("private_key:", "certificate_chain:"))
    return text


def write(folder: Path, content: bytes, mode: int = 0o600) -> Path:
    path = folder / "node.key"
    path.write_bytes(content)
    path.chmod(mode)
    return path


def test_a_key_password_may_come_from_a_file_variable_string_or_callback(
    p256: Pair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "password"
    file.write_bytes(PASSWORD + b"\r\nnot this line\n")
    monkeypatch.setenv("ZT_TEST_PASSWORD", PASSWORD.decode())
    key = p256.pem(password=PASSWORD)
    sources = [file, f"file:{file}", "env:ZT_TEST_PASSWORD", PASSWORD.decode()]
    for given in (*sources, lambda: PASSWORD, PASSWORD.decode):
        load(p256, key, given)
        config = zt.TLSConfig(private_key=key, private_key_password=given)  # type: ignore[arg-type]
        assert PASSWORD.decode() not in repr(config)


@pytest.mark.parametrize("given", ["env:ZT_TEST_NOT_SET", "file:/nonexistent/password"])
def test_a_missing_password_source_is_named_in_the_error(p256: Pair, given: str) -> None:
    with pytest.raises(zt.ConfigurationError, match=given.split(":")[1]):
        load(p256, p256.pem(password=PASSWORD), given)


def test_an_empty_or_overlong_password_file_is_rejected(p256: Pair, tmp_path: Path) -> None:
    file = tmp_path / "password"
    for content in (b"", b"\n", b"x" * 4097):
        file.write_bytes(content)
        with pytest.raises(zt.ConfigurationError, match="first line"):
            load(p256, p256.pem(password=PASSWORD), file)


def test_certificates_and_keys_may_come_from_callbacks(p256: Pair) -> None:
    zt.TLSConfig(
        certificate_chain=lambda: p256.chain,
        private_key=p256.pem,
        trust=("chain", lambda: p256.chain),
    ).load()


def test_an_exception_in_a_private_key_callback_propagates_to_the_caller_of_load(
    p256: Pair,
) -> None:
    def fetch() -> bytes:
        raise LookupError("the vault is sealed")

    with pytest.raises(LookupError, match="sealed"):
        zt.TLSConfig(certificate_chain=p256.chain, private_key=fetch).load()


@pytest.mark.slow
def test_a_pkcs12_store_can_supply_both_the_private_key_and_the_certificate_chain(
    p256: Pair, tmp_path: Path
) -> None:
    zt.TLSConfig(private_key=p256.store(None)).load()
    zt.TLSConfig(private_key=p256.store(PASSWORD), private_key_password=PASSWORD).load()
    load(p256, p256.store(PASSWORD), PASSWORD)
    path = write(tmp_path, p256.store(PASSWORD))
    both = {"certificate_chain_path": path, "private_key_path": path}
    zt.TLSConfig(**both, private_key_password=PASSWORD).load()  # type: ignore[arg-type]


@needs_openssl
def test_a_pkcs12_store_without_a_certificate_is_no_chain(p256: Pair, tmp_path: Path) -> None:
    store = export(p256, tmp_path, "-nocerts", "-passout", "pass:")
    with pytest.raises(zt.ConfigurationError, match="without a certificate"):
        zt.TLSConfig(certificate_chain=store, private_key=store).load()


@pytest.mark.slow
def test_corrupted_pkcs12_stores_load_or_raise_configuration_error(p256: Pair) -> None:
    seal = PrivateFormat.PKCS12.encryption_builder().kdf_rounds(1)
    seal = seal.key_cert_algorithm(pkcs12.PBES.PBESv2SHA256AndAES256CBC)
    store = pkcs12.serialize_key_and_certificates(
        b"n", p256.key, p256.certificate, None, seal.build(PASSWORD)
    )
    zt.TLSConfig(private_key=store, private_key_password=PASSWORD).load()
    for place in range(len(store)):
        damaged = bytearray(store)
        damaged[place] ^= 0x5A
        config = zt.TLSConfig(private_key=bytes(damaged), private_key_password=PASSWORD)
        with contextlib.suppress(zt.ConfigurationError):
            config.load()
    for length in range(0, len(store), 7):
        refusal(p256, store[:length], PASSWORD)


@needs_openssl
@pytest.mark.parametrize("cipher", [["-v1", "PBE-SHA1-3DES"], ["-v2", "des3"]])
def test_keys_encrypted_with_pbes1_or_3des_are_refused(
    p256: Pair, tmp_path: Path, cipher: list[str]
) -> None:
    plain = write(tmp_path, p256.pem())
    seal = ["-passout", f"pass:{PASSWORD.decode()}"]
    key = openssl("pkcs8", "-topk8", "-in", str(plain), *cipher, *seal)
    assert "is encrypted" in refusal(p256, key, PASSWORD)


@pytest.mark.slow
@needs_openssl
def test_a_scrypt_encrypted_key_loads(p256: Pair, tmp_path: Path) -> None:
    plain = write(tmp_path, p256.pem())
    seal = ["-in", str(plain), "-passout", f"pass:{PASSWORD.decode()}"]
    load(p256, openssl("pkcs8", "-topk8", *seal, "-scrypt"), PASSWORD)


def test_a_key_with_an_excessive_kdf_iteration_count_is_rejected(p256: Pair) -> None:
    assert "more work" in refusal(p256, sealed_by_pbes2((1 << 24) + 1), PASSWORD)
    assert "more work" in refusal(p256, sealed_by_pbes2(99_999_999), PASSWORD)


def test_pem_keys_load_despite_crlf_bom_and_surrounding_text(p256: Pair) -> None:
    key = p256.pem()
    for dressed in (
        key.replace(b"\n", b"\r\n"),
        key.replace(b"\n", b"\r"),
        b"\xef\xbb\xbf" + key,
        b"Bag Attributes: none\n" + key + b"trailing junk\n",
        p256.chain + key,
        key.rstrip(),
    ):
        load(p256, dressed)


@pytest.mark.parametrize(
    "damage",
    [
        lambda key: key[: len(key) // 2],
        lambda key: key.replace(b"-----END", b"-----ENT"),
        lambda key: key.replace(b"PRIVATE KEY", b"NOVEL"),
        lambda key: key.replace(b"A", b"!", 1),
        lambda _: b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
        lambda key: base64.b64decode(b"".join(key.splitlines()[1:-1]))[:-9],
        lambda _: b"\x00" * 100,
        lambda _: b"",
    ],
)
def test_damaged_keys_are_refused(p256: Pair, damage: Callable[[bytes], bytes]) -> None:
    refusal(p256, damage(p256.pem()))


def test_an_expired_or_not_yet_valid_own_certificate_is_rejected_on_load() -> None:
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    key = ec.generate_private_key(ec.SECP256R1())
    expired = pair(key, begins=now - 3 * day, ends=now - day)
    early = pair(key, begins=now + day, ends=now + 3 * day)
    assert "has expired" in refusal(expired, expired.pem())
    assert "not valid yet" in refusal(early, early.pem())


@pytest.mark.parametrize(
    ("key", "words"),
    [
        (lambda: rsa.generate_private_key(65537, 1024), "1024 bits|neither an RSA"),
        (lambda: rsa.generate_private_key(65537, 2052), "2052 bits|neither an RSA"),
        (lambda: rsa.generate_private_key(3, 2048), "exponent|neither an RSA"),
        (lambda: ec.generate_private_key(ec.SECP192R1()), "neither an RSA"),
        (lambda: ec.generate_private_key(ec.SECP256K1()), "neither an RSA"),
    ],
    ids=["rsa1024", "rsa2052", "exponent3", "p192", "secp256k1"],
)
def test_weak_keys_are_rejected(key: Callable[[], Any], words: str) -> None:
    own = pair(key())
    with pytest.raises(zt.ConfigurationError, match=words):
        load(own, own.pem())


@needs_openssl
def test_a_sha1_signed_certificate_is_rejected(rsa2048: Pair, tmp_path: Path) -> None:
    key = write(tmp_path, rsa2048.pem())
    old = openssl(
        "req", "-x509", "-sha1", "-new", "-key", str(key), "-subj", "/CN=node", "-days", "1"
    )
    with pytest.raises(zt.ConfigurationError, match="SHA-1"):
        zt.TLSConfig(certificate_chain=old, private_key=rsa2048.pem()).load()


@pytest.mark.parametrize("end", ["", "\n", "\r\n"])
def test_a_trailing_newline_in_a_password_variable_is_ignored(
    monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    leaf = certs.create_authority("x").issue(["127.0.0.1"])
    key = serialization.load_pem_private_key(leaf.key_pem, None)
    encryption = serialization.BestAvailableEncryption(b"secret")
    sealed = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
    )
    monkeypatch.setenv("ZT_TEST_PASSWORD", "secret" + end)
    zt.TLSConfig(
        certificate_chain=leaf.chain_pem,
        private_key=sealed,
        private_key_password="env:ZT_TEST_PASSWORD",
    ).load()


def element(tag: int, content: bytes) -> bytes:
    size = len(content)
    return bytes([tag]) + (bytes([size]) if size < 128 else b"\x82" + size.to_bytes(2)) + content


def store_with_checksum(own: Pair, folder: Path, algorithm: str, password: bytes) -> bytes:
    """Return an unencrypted store whose SHA-256 checksum claims ``algorithm`` (RFC 7292, B.2)."""
    bare = export(own, folder, "-nomac", "-keypbe", "NONE", "-certpbe", "NONE", "-passout", "pass:")
    salt, covered = b"saltsalt", bare[30:]
    key = hashlib.sha256(b"\3" * 64 + salt * 8 + (password * 64)[:64]).digest()
    digest = element(0x30, element(6, bytes.fromhex(algorithm)) + b"\5\0")
    digest += element(4, hmac.digest(key, covered, "sha256"))
    return element(0x30, bare[4:] + element(0x30, element(0x30, digest) + element(4, salt)))


def export(own: Pair, folder: Path, *options: str) -> bytes:
    file = write(folder, own.pem() + own.chain)
    return openssl("pkcs12", "-export", "-in", str(file), *options)


SHA_256, PBMAC1 = "608648016503040201", "2a864886f70d01050e"


@needs_openssl
@pytest.mark.parametrize("given", [None, "", PASSWORD])
@pytest.mark.parametrize("none", [b"", b"\0\0"], ids=["absent", "empty"])
def test_a_store_without_a_password_loads_unless_it_is_damaged(p256, tmp_path, none, given):
    store = store_with_checksum(p256, tmp_path, SHA_256, none)
    load(p256, store, given)
    assert "password" in refusal(p256, store.replace(b"saltsalt", b"saltsale"), given)


@needs_openssl
def test_a_store_with_a_password_needs_it_even_if_nothing_is_encrypted(p256, tmp_path):
    store = store_with_checksum(p256, tmp_path, SHA_256, b"\0x\0\0")
    load(p256, store, "x")
    assert "give private_key_password" in refusal(p256, store)


@needs_openssl
def test_an_unsupported_algorithm_is_not_called_a_wrong_password(p256, tmp_path):
    assert "PBMAC1" in refusal(p256, store_with_checksum(p256, tmp_path, PBMAC1, b""))
    password = f"pass:{PASSWORD.decode()}"
    file = str(write(tmp_path, p256.pem()))
    old = ("-v2", "aes-256-cbc", "-v2prf", "hmacWithSHA1")
    key = openssl("pkcs8", "-topk8", "-in", file, *old, "-passout", password)
    assert "older than SHA-2" in refusal(p256, key, PASSWORD)
    # OpenSSL cannot write such a store, so one without a checksum gets the OID of HMAC-SHA-1.
    store = export(p256, tmp_path, "-nomac", "-keypbe", "aes-256-cbc", "-passout", password)
    store = store.replace(bytes.fromhex("2a864886f70d0209"), bytes.fromhex("2a864886f70d0207"))
    assert "older than SHA-2" in refusal(p256, store, PASSWORD)


def test_a_password_with_surrogates_is_its_original_bytes_or_an_error_without_it() -> None:
    assert read_password(b"caf\xe9".decode(errors="surrogateescape")) == b"caf\xe9"
    with pytest.raises(zt.ConfigurationError, match="give it as bytes") as raised:
        read_password("secret\ud800")
    assert raised.value.__context__ is None
