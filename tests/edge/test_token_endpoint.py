"""The edge's own token endpoint."""

import base64
import http.client
import json
import ssl
import time
from contextlib import asynccontextmanager, closing
from urllib.parse import quote_plus, urlencode

import argon2
import pytest
import trio

import ztransport as zt
from tests.support.audit import folder, key, lines_of, opened
from tests.support.commands import ztransport
from tests.support.edge_identities import basic
from tests.support.full_disk import full_disk
from tests.support.tls import LOOPBACK, config
from ztransport.edge import _watched
from ztransport.edge.authentication import Authentication, Proxy, Shown
from ztransport.edge.authentication._attempts import Attempts
from ztransport.edge.passwords import Passwords
from ztransport.edge.token_endpoint import Issuer, keys, open_token_endpoint, server
from ztransport.edge.token_endpoint.http import address_of
from ztransport.edge.tokens import Tokens
from ztransport.grpc import Status

__all__ = ["folder", "key"]

hashed = argon2.PasswordHasher(1, 8, 1).hash
SECRET = "a+b %41:ü"
GRANT = {"grant_type": "client_credentials", "audience": "anything", "scope": "admin"}
FORM = GRANT | {"client_id": "worker", "client_secret": SECRET}


@pytest.fixture(autouse=True)
def no_delays(monkeypatch):
    for name in ("LOOK_SECONDS", "WRITTEN_SECONDS"):
        monkeypatch.setattr(_watched, name, 0.0)


@pytest.fixture
def make_issuer(tmp_path):
    (users := tmp_path / "users").touch(0o600)
    users.write_text(f"worker:{hashed(SECRET)}\n")
    return lambda **choices: Issuer(Passwords(users), tmp_path / "keys", **choices)


@asynccontextmanager
async def serving(issuer, context=None, tls=None, **choices):
    """Yield an endpoint, and a request function that returns status, body and headers."""

    def exchange(method, path, body, headers):
        if context is None:
            connection = http.client.HTTPConnection(endpoint.address)
        else:
            connection = http.client.HTTPSConnection(endpoint.address, context=context)
        with closing(connection):
            connection.request(method, path, body, headers)
            with connection.getresponse() as response:
                return response.status, json.load(response), response.headers

    async def request(body=None, path="/oauth/token", **headers):
        body = urlencode(body) if isinstance(body, dict) else body
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        method = "GET" if body is None else "POST"
        return await trio.to_thread.run_sync(exchange, method, path, body, headers)

    async with open_token_endpoint("127.0.0.1:0", issuer, tls=tls, **choices) as endpoint:
        yield endpoint, request


def bearer(token):
    return Shown(f"Bearer {token}".encode(), None)


async def refusal(issuer, token):
    with pytest.raises(zt.Rejected) as raised:
        await Authentication([issuer])._prove(bearer(token))
    assert raised.value.code == Status.UNAUTHENTICATED
    return raised.value.text


LATIN_1 = "Basic " + base64.b64encode(f"worker:{SECRET}".encode("latin-1")).decode()


@pytest.mark.parametrize(
    ("body", "headers"),
    [
        (FORM, {}),
        (json.dumps(FORM), {"content_type": "application/json; charset=utf-8"}),
        (GRANT, {"authorization": basic("worker", SECRET)}),
        (GRANT, {"authorization": basic("worker", quote_plus(SECRET))}),
        (GRANT, {"authorization": LATIN_1}),
    ],
)
async def test_every_client_credentials_encoding_gets_a_token(make_issuer, body, headers):
    async with serving(issuer := make_issuer()) as (_, request):
        status, response, sent = await request(body, **headers)
    assert (status, response["token_type"], response["expires_in"]) == (200, "Bearer", 600)
    assert sent["Cache-Control"] == "no-store"
    caller = (await issuer.authenticate(bearer(response["access_token"]))).caller
    assert (caller.name, caller.proof, caller.source) == ("worker", "token", "file")
    assert not caller.scopes


@pytest.mark.parametrize(
    ("body", "headers", "status", "error"),
    [
        (FORM | {"client_secret": "wrong"}, {}, 401, "invalid_client"),
        (FORM | {"client_id": "nobody"}, {}, 401, "invalid_client"),
        (FORM | {"client_id": "worker:a+b %41", "client_secret": "ü"}, {}, 401, "invalid_client"),
        (GRANT, {}, 401, "invalid_client"),
        (GRANT, {"authorization": "Basic !"}, 401, "invalid_client"),
        (FORM | {"grant_type": "password"}, {}, 400, "unsupported_grant_type"),
        ("", {}, 400, "invalid_request"),
        (urlencode(FORM) + "&client_id=other", {}, 400, "invalid_request"),
        (b"\xff", {}, 400, "invalid_request"),
        ("[]", {"content_type": "application/json"}, 400, "invalid_request"),
        ('{"client_id": "\\ud800"}', {"content_type": "application/json"}, 400, "invalid_request"),
        ("x" * 20_000, {}, 413, "invalid_request"),
        (None, {}, 405, "invalid_request"),
    ],
    ids=lambda value: str(value)[:30],
)
async def test_invalid_token_requests_get_the_matching_oauth_error(
    make_issuer, body, headers, status, error, caplog
):
    async with serving(make_issuer()) as (_, request):
        found, response, _ = await request(body, **headers)
    assert (found, response["error"]) == (status, error)
    assert not caplog.records


async def test_issued_tokens_verify_through_oidc_discovery_over_tls(
    make_issuer, authority, tmp_path
):
    (trust := tmp_path / "ca.pem").write_bytes(authority.certificate_pem)
    tls = config(authority.issue(LOOPBACK), trust=(trust,), client_auth="required")
    context = ssl.create_default_context(cafile=trust)
    context.set_alpn_protocols(["h2", "http/1.1"])
    async with serving(make_issuer(), context, tls) as (endpoint, request):
        token = (await request(FORM))[1]["access_token"]
        tokens = Tokens(endpoint.url, "zeebe-api", trust=trust)
        assert (await tokens.authenticate(bearer(token))).caller.name == "worker"
        (public,) = (await request(path="/.well-known/jwks.json"))[1]["keys"]
    assert public.keys() == {"kty", "crv", "x", "y", "kid", "alg", "use"}
    assert (tmp_path / "keys").stat().st_mode & 0o777 == 0o600


async def test_secret_guesses_and_request_floods_are_rate_limited(make_issuer, monkeypatch):
    monkeypatch.setattr(server, "REQUESTS_BURST", 8)
    monkeypatch.setattr(server, "REQUESTS_PER_SECOND", 0.001)
    monkeypatch.setattr(trio, "current_time", lambda: 0.0)
    async with serving(make_issuer()) as (_, request):
        assert (await request(FORM))[0] == 200
        guesses = [(await request(FORM | {"client_secret": str(n)}))[0] for n in range(7)]
        assert guesses == [401] * 5 + [429] * 2
        assert (await request(FORM | {"client_id": "a"}))[0] == 401
        status, _, headers = await request(FORM | {"client_id": "b"})
        assert (status, headers["Retry-After"]) == (429, "2")
        assert {(await request(FORM))[0] for _ in range(10)} == {200}


async def test_no_token_is_issued_without_an_audit_line(make_issuer, folder):
    async with opened(folder) as log, serving(make_issuer(), audit=log) as (_, request):
        token = (await request(FORM))[1]["access_token"]
        await request(FORM | {"client_secret": "wrong"})
        started, issued, denied = lines = lines_of(folder)
        with full_disk(folder / "000001.jsonl", 0):
            assert (await request(FORM))[0] == 503
    assert [line["result"] for line in lines] == ["STARTED", "SUCCESS", "DENIED"]
    assert (issued["operation"], issued["actor"]) == ("IssueToken", "worker")
    assert started["token_id"].encode() in base64.urlsafe_b64decode(token.split(".")[1] + "==")
    assert (denied["login"], denied["claimed"]) == ("FAILED", "worker")
    assert not any(secret in str(lines) for secret in (token, SECRET, "wrong"))


async def test_a_token_is_refused_after_expiry_tampering_or_a_change_of_its_clients_secret(
    make_issuer, tmp_path
):
    issuer = make_issuer()
    token, _ = issuer.issue("worker", "https://edge")
    assert "expired" in await refusal(make_issuer(clock=lambda: time.time() + 631), token)
    assert "audience" in await refusal(make_issuer(audience="other"), token)
    assert "signature" in await refusal(issuer, token[:-4] + "AAAA")
    proven = await issuer.authenticate(bearer(token))
    (tmp_path / "users").write_text(f"worker:{hashed('new')}\n")
    assert proven.is_revoked()
    assert "revoked" in await refusal(issuer, token)


async def test_key_rotation_publishes_a_key_before_using_it_and_the_revoke_flag_invalidates_tokens(
    make_issuer, tmp_path
):
    now = [time.time() + 1]
    issuer, other_edge = make_issuer(clock=lambda: now[0]), make_issuer()

    def issue():
        token, _ = issuer.issue("worker", "https://edge")
        return token, json.loads(base64.urlsafe_b64decode(token.split(".")[0] + "=="))["kid"]

    old, old_key = issue()
    new_key = ztransport("tokens", "rotate", tmp_path / "keys", "--after", "5m").stdout.strip()
    assert [one["kid"] for one in issuer.jwks()["keys"]] == [old_key, new_key]
    assert issue()[1] == old_key
    now[0] += 400
    new, signer = issue()
    assert signer == new_key
    proofs = [await other_edge.authenticate(bearer(token)) for token in (old, new)]
    now[0] += keys.RETIRED_SECONDS
    assert [one["kid"] for one in issuer.jwks()["keys"]] == [new_key]

    assert not any(proven.is_revoked() for proven in proofs)
    ztransport("tokens", "rotate", tmp_path / "keys", "--revoke")
    assert all(proven.is_revoked() for proven in proofs)
    await refusal(make_issuer(), new)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "it is empty"),
        ("[]", "not an object"),
        ('{"keys":\n[],}', "line 2, column .* trailing comma"),
        ("// keys\n{}", "JSON has no comments"),
        ("```json\n{}", "Markdown fence"),
        ('{"keys": []}', 'no list "keys"'),
        ('{"keys": [{"kty": "EC"}]}', "key 1: lacks crv, x, y, d, kid, nbf"),
        ('{"keys": [1]}', "key 1: is not an object"),
    ],
)
def test_a_refused_token_key_file_names_the_cause(make_issuer, tmp_path, text, cause):
    (tmp_path / "keys").touch(0o600)
    (tmp_path / "keys").write_text(text)
    with pytest.raises(zt.ConfigurationError, match=cause):
        make_issuer()


async def test_guesses_behind_a_proxy_keep_no_other_client_from_its_token(make_issuer):
    proxies = [Proxy(peers=("127.0.0.1",), address_header="x-real-ip")]
    (issuer := make_issuer()).clients._attempts = Attempts(1, 3600.0)
    async with serving(issuer, proxies=proxies) as (_, request):
        for guess, status in ("a", 401), ("b", 429):
            assert (await request(FORM | {"client_secret": guess}, x_real_ip="192.0.2.1"))[
                0
            ] == status
        assert (await request(FORM, x_real_ip="192.0.2.2"))[0] == 200


@pytest.mark.slow
async def test_a_client_secret_can_be_rotated_with_both_secrets_valid_during_the_change(tmp_path):
    def users(command, typed=""):
        arguments = ["users", command, str(tmp_path / "users"), "worker"]
        return ztransport(*arguments, stdin=typed).returncode

    async def token(secret):
        return (await request(FORM | {"client_secret": secret}))[1].get("access_token")

    assert (users("add-secret", "old"), users("set", "old"), users("retire-secret")) == (2, 0, 2)
    async with serving(issuer := Issuer(Passwords(tmp_path / "users"), tmp_path / "k")) as (
        _,
        request,
    ):
        before = await token("old")
        assert (users("set", "old"), users("add-secret", "new")) == (0, 0)
        assert users("add-secret", "third") == 2
        old, new = await token("old"), await token("new")
        proofs = [await issuer.authenticate(bearer(one)) for one in (before, old, new)]
        assert users("retire-secret") == 0
        assert [proven.is_revoked() for proven in proofs] == [True, True, False]
        assert not await token("old")
        assert await token("new")


async def test_a_known_form_encoded_secret_works_after_a_reload_despite_wrong_guesses(
    make_issuer, tmp_path
):
    encoded = basic("worker", quote_plus(SECRET))
    async with serving(make_issuer()) as (_, request):
        assert (await request(GRANT, authorization=encoded))[0] == 200
        with (tmp_path / "users").open("a") as users:
            users.write(f"other:{hashed('secret')}\n")
        for guess in range(50):
            if (await request(FORM | {"client_secret": str(guess)}))[0] == 429:
                break
        assert (await request(GRANT, authorization=encoded))[0] == 200


def test_a_dual_stack_listener_reports_an_ipv4_client_by_its_ipv4_address():
    assert address_of(("::ffff:192.0.2.1", 80)) == "192.0.2.1:80"
    assert address_of(("::ffff:1", 80)) == "[::ffff:1]:80"


@pytest.mark.slow
async def test_workers_that_start_together_all_get_tokens(make_issuer):
    statuses = []

    async def start():
        body = urlencode(FORM).encode()
        head = b"POST /token HTTP/1.1\r\nhost: edge\r\ncontent-length: %d\r\n\r\n" % len(body)
        host, _, port = endpoint.address.partition(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(head + body)
            statuses.append((await stream.receive_some()).split()[1])

    async with serving(make_issuer()) as (endpoint, _), trio.open_nursery() as workers:
        for _ in range(300):
            workers.start_soon(start)
    assert statuses == [b"200"] * 300


async def test_a_token_request_is_audited_with_the_address_from_a_trusted_proxy(
    make_issuer, folder
):
    proxies = [Proxy(peers=("127.0.0.1",), address_header="x-real-ip")]
    async with (
        opened(folder) as log,
        serving(make_issuer(), audit=log, proxies=proxies) as (_, request),
    ):
        await request(FORM, x_real_ip="192.0.2.1")
    assert lines_of(folder)[0]["client_address"] == "192.0.2.1"


async def test_a_token_request_through_two_proxies_that_each_add_a_header_has_the_clients_address(
    make_issuer, folder
):
    proxies = [Proxy(peers=("127.0.0.0/8",), address_header="x-forwarded-for")]
    async with (
        opened(folder) as log,
        serving(make_issuer(), audit=log, proxies=proxies) as (_, request),
    ):
        await request(FORM, x_forwarded_for="192.0.2.9, 192.0.2.1", X_Forwarded_For="127.0.0.2")
    assert lines_of(folder)[0]["client_address"] == "192.0.2.1"


def test_a_group_writable_key_file_warns_and_a_world_writable_one_is_rejected(
    make_issuer, tmp_path, caplog
):
    ztransport("tokens", "create", tmp_path / "keys")
    (tmp_path / "keys").chmod(0o660)
    make_issuer()
    assert "can be changed by its group" in caplog.text
    (tmp_path / "keys").chmod(0o666)
    with pytest.raises(zt.ConfigurationError, match="chmod go-w"):
        make_issuer()
