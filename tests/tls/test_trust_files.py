"""Trust files as operators edit them: emptied, or with bytes that are neither PEM nor a comment."""

import base64
import hashlib
import logging

import pytest

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.commands import ztransport
from tests.support.pki import Issued
from tests.support.tls import LOOPBACK, config

OLD, NEW = Issued("old"), Issued("new")
LINES = OLD.pem.count(b"\n")


@pytest.fixture
def file(tmp_path):
    return tmp_path / "trust.pem"


@pytest.fixture
def load(file):
    def load_content(content, *others):
        file.write_bytes(content)
        return zt.TLSConfig(trust=[file, *others]).load()

    return load_content


def admits(material, ca):
    return not Issued("leaf", ca).refusal(material)


def logged_errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]


@pytest.mark.parametrize(
    "content",
    [
        b"#",
        b"# partners\n",
        b"\xef\xbb\xbf\r\n  # M\xfcller\r\n\r\n",
        b"".join(b"# " + line for line in OLD.pem.splitlines(keepends=True)),
    ],
    ids=["bare", "plain", "windows", "commented out"],
)
def test_a_file_of_only_comments_trusts_nobody(load, caplog, content):
    material = load(content, NEW.pem)
    assert (admits(material, OLD), admits(material, NEW), caplog.messages) == (False, True, [])
    assert not admits(load(content), OLD)
    assert "every peer's certificate is refused" in caplog.text


@pytest.mark.parametrize(
    "content",
    [b"", b"\n", b"<html>\n#page {}\n502 Bad Gateway\n", "# partners\n".encode("utf-16-le")],
    ids=["empty", "blank", "error page", "UTF-16"],
)
def test_what_a_failed_job_leaves_is_refused_with_the_advice_of_a_comment(load, content):
    with pytest.raises(
        zt.ConfigurationError, match=r"trust\.pem: .*comment line that begins with #"
    ):
        load(content, NEW.pem)


@pytest.mark.parametrize(
    "rest",
    [
        b"<html>502 Bad Gateway</html>\n",
        b"{{ ca_bundle }}\n# the end\n",
        b"subject=CN=old\n",
        base64.b64encode(OLD.pem),
        OLD.der,
    ],
    ids=["error page", "template", "openssl's heading", "a Secret's base64", "DER"],
)
def test_a_comment_does_not_excuse_other_content_without_a_certificate(load, rest):
    with pytest.raises(zt.ConfigurationError, match=r"trust\.pem: .*only a comment line"):
        load(b"# Do not edit.\n" + rest, NEW.pem)


def test_a_file_that_is_cut_within_a_certificate_is_refused_despite_its_comment(load):
    with pytest.raises(zt.ConfigurationError, match="without its END line"):
        load(b"# partners\n" + OLD.pem[:200])


async def test_a_reload_removes_the_last_pin_of_the_only_file(authority, file):
    partner = Issued("leaf", OLD)
    file.write_bytes(b"# partners\n" + partner.pem)
    listening = config(authority.issue(LOOPBACK), trust=[file], client_auth="required")
    dialling = partner.tls(trust=[authority.certificate_pem])
    async with (
        open_node(TrioBackend(), tls=listening) as server,
        open_node(TrioBackend(), None, tls=dialling, node_id="partner") as client,
    ):
        await client.connect(server.address, pooled=False)
        file.write_bytes(b"# partners\n")
        await server.reload_tls()
        with pytest.raises(zt.UntrustedIssuer):
            await client.connect(server.address, pooled=False)


@pytest.mark.parametrize(
    ("appended", "offset", "words"),
    [
        (NEW.der, 1, "binary data"),
        (NEW.pem.decode().encode("utf-16"), 1, "binary data"),
        (NEW.pem.decode().encode("utf-16-be"), 1, "binary data"),
        (NEW.pem[1:], 2, "base64"),
        (b"new: " + NEW.pem, 2, "base64"),
        (2 * b"\xef\xbb\xbf" + NEW.pem, 2, "base64"),
        (NEW.pem.replace(b"\n", b"\\n").join([b'"', b'"']), 1, "base64"),
        (base64.b64encode(NEW.pem), 1, "base64"),
        (b"ca.crt: " + base64.b64encode(NEW.pem), 1, "base64"),
    ],
    ids=["DER", "UTF-16", "UTF-16-BE", "lost dash", "label", "two marks", "JSON", "Secret", "YAML"],
)
def test_stray_bytes_are_logged_with_their_line_and_the_rest_is_loaded(
    load, file, caplog, appended, offset, words
):
    material = load(OLD.pem + appended)
    assert (admits(material, OLD), admits(material, NEW)) == (True, False)
    (error,) = logged_errors(caplog)
    assert error.startswith(f"{file}: line {LINES + offset} holds {words}")


@pytest.mark.parametrize(
    "appended", [NEW.der, NEW.pem.decode().encode("utf-16-le")], ids=["DER", "UTF-16"]
)
def test_stray_bytes_after_a_file_without_a_final_line_break_fail_no_load(load, caplog, appended):
    assert admits(load(OLD.pem.strip() + appended), OLD)
    assert f"line {LINES} holds binary data" in caplog.text


@pytest.mark.parametrize("ending", [b"\n", b"\r\n", b"\r"])
def test_a_stray_line_is_numbered_as_an_editor_does(load, caplog, ending):
    load((OLD.pem + b"\n\0\0\n").replace(b"\n", ending))
    assert f"line {LINES + 2} holds binary data" in caplog.text


def test_the_text_that_tools_write_around_certificates_is_not_reported(load, caplog):
    heading = b"Bag Attributes\n    localKeyID: 01 00\nsubject=CN=new\nNew Root\n========\n"
    heading += b"SHA-256: %s\n" % hashlib.sha256(NEW.der).hexdigest().encode()
    heading += b"Source: /etc/pki/company/internal/production/partners/authorities/current/ca\n"
    material = load(b"# M\xfcller\n" + OLD.pem + heading + NEW.pem + b"\0")
    assert (admits(material, OLD), admits(material, NEW), caplog.messages) == (True, True, [])


def test_stray_bytes_in_the_own_chain_get_a_warning():
    own = Issued("leaf", OLD)
    tls = zt.TLSConfig(certificate_chain=own.pem + NEW.der, private_key=own.key_pem)
    assert ["holds binary data" in text for text in tls.load().warnings] == [True]


@pytest.mark.slow
@pytest.mark.parametrize("appended", [b"", b"\0\0"])
def test_tls_check_fails_for_stray_bytes_in_a_trust_file(authority, file, tmp_path, appended):
    file.write_bytes(authority.certificate_pem + appended)
    chain, key = authority.issue(LOOPBACK).write(tmp_path, "own")
    for arguments in [file], [chain, "--trust", file], [chain, key, "--trust", file]:
        done = ztransport("tls", "check", *arguments)
        assert done.returncode == done.stdout.count(f"error   {file}: line") == bool(appended)


@pytest.mark.slow
def test_tls_check_accepts_a_file_of_comments_and_nothing_else(file):
    file.write_bytes(b"# partners\n")
    done = ztransport("tls", "check", file)
    assert (done.returncode, "trusts nobody" in done.stdout) == (0, True)
    file.write_bytes(b"# partners\n<html>502 Bad Gateway</html>\n")
    assert ztransport("tls", "check", file).returncode != 0
