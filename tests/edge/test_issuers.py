"""Several identity providers, and providers whose keys are missing or unusable."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest
from joserfc.jwk import OKPKey

import ztransport as zt
from tests.support.audit import folder, key, lines_of, opened
from tests.support.edges import in_thread
from tests.support.issuers import JWK, OWN, PARTNER, bearer, jwks
from tests.support.upstreams import edge, upstream
from tests.support.waiting import until
from ztransport.cli._command import in_order
from ztransport.cli._edge_callers import CALLERS, authentication_of
from ztransport.cli._settings import Settings
from ztransport.edge import Access, Caller, Rule
from ztransport.edge.authentication import Authentication, Certificates, Proxy, Shown, _provider
from ztransport.edge.tokens import Tokens

__all__ = ["folder", "jwks", "key", "upstream"]


@pytest.fixture
def quick_timer(monkeypatch):
    monkeypatch.setattr(_provider, "TIMER_SECONDS", 0.01)
    monkeypatch.setattr(_provider, "FIRST_KEYS_SECONDS", 0.01)


@contextmanager
def key_server(status):
    state = SimpleNamespace(status=status, keys=[JWK], requests=0)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            state.requests += 1
            self.send_response_only(state.status)
            self.end_headers()
            self.wfile.write(json.dumps({"keys": state.keys}).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        state.url = f"http://127.0.0.1:{server.server_port}"
        try:
            yield state
        finally:
            server.shutdown()


def from_command_line(*words):
    order = in_order(CALLERS, words)
    many = {one.name for one in CALLERS if one.many}
    options = dict(order) | {
        name: [value for one, value in order if one == name] for name in many & dict(order).keys()
    }
    return authentication_of(Settings(CALLERS, options, order))[0]


async def test_rules_and_the_audit_log_tell_equal_names_of_two_providers_apart(
    upstream, jwks, folder
):
    logins = Authentication([Tokens(one, "a", jwks_url=jwks) for one in (OWN, PARTNER)])
    rules = [
        Rule(callers="deployer", issuers=OWN, calls="DeployResource"),
        Rule(callers="deployer", issuers="*", calls="Topology"),
    ]
    own, partner = ([("authorization", bearer(one))] for one in (OWN, PARTNER))
    async with (
        opened(folder) as log,
        edge(upstream.address, authentication=logins, access=Access(rules), audit=log) as (
            _,
            client,
        ),
    ):
        await in_thread(lambda: client.ask("DeployResource", metadata=own))
        await in_thread(lambda: client.refused("DeployResource", metadata=partner))
        await in_thread(lambda: client.ask("Topology", metadata=partner))
    ends = [(line["issuer"], line["result"]) for line in lines_of(folder) if line["status"]]
    assert ends == [(OWN, "SUCCESS"), (PARTNER, "DENIED"), (PARTNER, "SUCCESS")]


def test_a_rule_with_issuers_matches_only_the_tokens_of_a_provider():
    rule = Rule(callers="*", issuers="*", calls="*/*")
    assert rule.allows(Caller("ada", "user", "token", "token", issuer=OWN), "a.B/C", "")
    assert not rule.allows(Caller("ada", "client", "token", "file"), "a.B/C", "")


async def test_rules_that_no_login_of_the_edge_can_match_are_reported(upstream, jwks, caplog):
    rules = [
        Rule(callers="*", issuers=(OWN, f"{OWN}/"), roles="ops", calls="*"),
        Rule(callers="*", sources=("token", "file"), calls="*"),
    ]
    logins = Authentication([Tokens(OWN, "a", jwks_url=jwks)])
    async with edge(upstream.address, authentication=logins, access=Access(rules)):
        pass
    assert [
        line.partition(" can never match")[0] for line in caplog.messages if "never" in line
    ] == [
        f"Access, rule 1: issuers: '{OWN}/'",
        "Access, rule 2: sources: 'file'",
    ]


async def test_an_issuer_that_is_given_twice_keeps_its_two_sets_of_options_apart(jwks):
    first = f"--issuer={OWN}", "--token-type=jwt", "--audience=a"
    logins = from_command_line(f"--jwks-url={jwks}", *first, f"--issuer={OWN}", "--audience=b")
    for audience, good, bad in ("a", "jwt", "at+jwt"), ("b", "at+jwt", "jwt"):
        assert await logins._prove(Shown(bearer(OWN, audience, good).encode(), None))
        with pytest.raises(zt.Rejected, match="the token's typ is"):
            await logins._prove(Shown(bearer(OWN, audience, bad).encode(), None))


def providers_of(line):
    words = {"A": f"--issuer={OWN}", "B": f"--issuer={PARTNER}"}
    return from_command_line(*(words.get(word, word) for word in line.split()))


@pytest.mark.parametrize(
    "line",
    [
        "A {} --audience=a A --audience=b",
        "A --audience=a A {} --audience=b",
        "A --audience=a A --audience=b {}",
        "--jwks-url=file:other A {} --audience=a B --audience=c A --audience=b",
    ],
)
async def test_both_sets_of_an_issuer_find_the_keys_that_one_of_them_names(jwks, line, caplog):
    logins = providers_of(line.format(f"--jwks-url={jwks}"))
    for audience in "ab":
        assert await logins._prove(Shown(bearer(OWN, audience).encode(), None))
    assert not caplog.messages


def test_key_options_reach_only_the_sets_of_their_issuer_that_have_none_of_their_own():
    keys = "--issuer-trust=ca --issuer-allow-http --issuer-timeout=9 --token-algorithm=ES384"
    logins = providers_of(f"A {keys} --audience=a A --issuer-timeout=7 --audience=b B --audience=c")
    assert [
        (bool(one._trust), one._allow_http, one._timeout, one._algorithms[0].name)
        for one in logins._providers
    ] == [(True, True, 9, "ES384"), (True, True, 7, "ES384"), (False, False, 5, "ES256")]


async def test_a_required_claim_at_the_end_binds_both_sets_of_its_issuer(jwks):
    logins = providers_of(f"--jwks-url={jwks} A --audience=a A --audience=b --required-claim=x=y")
    for audience in "ab":
        assert await logins._prove(Shown(bearer(OWN, audience, x="y").encode(), None))
        with pytest.raises(zt.Rejected, match="its claim x lacks"):
            await logins._prove(Shown(bearer(OWN, audience).encode(), None))


async def test_a_token_type_at_the_end_is_for_the_last_set_of_its_issuer_alone(jwks, caplog):
    logins = providers_of(f"--jwks-url={jwks} A --audience=a A --audience=b --token-type=jwt")
    assert f"--token-type applies only to some audiences of {OWN}" in caplog.text
    assert await logins._prove(Shown(bearer(OWN, "b", "jwt").encode(), None))
    with pytest.raises(zt.Rejected, match="the token's typ is"):
        await logins._prove(Shown(bearer(OWN, "a", "jwt").encode(), None))


def test_an_issuer_that_is_repeated_without_options_counts_once():
    assert (
        len(from_command_line(f"--issuer={OWN}", f"--issuer={OWN}", "--audience=a")._providers) == 1
    )


@pytest.mark.parametrize(
    "options", [("--audience=a", "--token-type=jwt"), ("--token-type=jwt", "--audience=a")]
)
async def test_options_without_an_audience_join_the_other_options_of_their_issuer(jwks, options):
    words = [word for option in options for word in (f"--issuer={OWN}", option)]
    logins = from_command_line(f"--jwks-url={jwks}", *words)
    assert await logins._prove(Shown(bearer(OWN, kind="jwt").encode(), None))
    with pytest.raises(zt.Rejected, match="the token's typ is"):
        await logins._prove(Shown(bearer(OWN).encode(), None))


def test_an_option_between_two_issuers_is_reported_with_the_one_that_it_applies_to(caplog):
    first = f"--issuer={OWN}", "--audience=a", "--required-claim=x=y"
    from_command_line(*first, f"--issuer={PARTNER}", "--audience=b")
    assert f"--required-claim between two issuers applies only to {OWN}" in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("quick_timer")
async def test_an_edge_is_unready_until_it_gets_its_first_keys_without_any_call(upstream, caplog):
    with key_server(503) as server:
        logins = Authentication([Tokens(OWN, "a", jwks_url=server.url)])
        async with edge(upstream.address, authentication=logins) as (running, _):
            await until(lambda: server.requests > 2)
            assert running._problems() == [f"nobody can log in: there are no keys of {OWN} yet"]
            assert caplog.text.count(f"cannot reach {server.url}") == 1
            server.status = 200
            await until(lambda: running.is_healthy)
            server.status = 503
            await running._providers[0].reload()
            assert running.is_healthy


@pytest.mark.usefixtures("quick_timer")
async def test_a_withdrawn_key_is_noticed_without_any_call(upstream, monkeypatch):
    monkeypatch.setattr(_provider, "KEYS_SECONDS", 0.0)
    with key_server(200) as server:
        tokens = Tokens(OWN, "a", jwks_url=server.url)
        proven = await tokens.authenticate(Shown(bearer(OWN).encode(), None))
        async with edge(upstream.address, authentication=Authentication([tokens])):
            server.keys = []
            await until(proven.is_revoked)


@pytest.mark.slow
async def test_a_providers_error_page_stops_the_start_only_without_another_login(jwks, caplog):
    proxy = Proxy(peers=("127.0.0.1",), identity_header="x-identity")
    with key_server(403) as server:
        for others, proxies in (
            ([Tokens(OWN, "a", jwks_url=jwks)], []),
            ([Certificates()], []),
            ([], [proxy]),
        ):
            logins = Authentication(
                [Tokens(PARTNER, "a", jwks_url=server.url), *others], proxies=proxies
            )
            await logins.check()
            assert not logins.problem
        assert caplog.text.count(f"{server.url} answers 403") == 3
        with pytest.raises(zt.ConfigurationError, match="answers 403"):
            await Authentication([Tokens(PARTNER, "a", jwks_url=server.url)]).check()


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"x5c": None}, "x5c"),
        ({"kty": "RSA"}, "lacks 'n'"),
        ({"x": JWK["x"] + "="}, "without padding"),
        ({"alg": "ES384"}, "--token-algorithm"),
        ({"key_ops": ["sign"]}, "verify"),
    ],
)
async def test_an_unusable_key_is_reported_once_with_its_id_and_the_cause(change, cause, caplog):
    with key_server(200) as server:
        server.keys += [JWK | {"kid": "odd"} | change, JWK | {"kid": "other", "use": "enc"}]
        tokens = Tokens(OWN, "a", jwks_url=server.url)
        for _ in range(2):
            await tokens.check()
    (line,) = caplog.messages
    assert "the key 'odd' is refused" in line
    assert cause in line


@pytest.mark.parametrize("curve", ["X25519", "X448"])
async def test_a_key_that_cannot_sign_gets_no_advice_to_accept_its_algorithm(curve, caplog):
    with key_server(200) as server:
        server.keys += [OKPKey.generate_key(curve).as_dict(private=False, kid="agreement")]
        await Tokens(OWN, "a", jwks_url=server.url).check()
    assert not caplog.messages


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "it is empty"),
        (b'{"keys":\n[],}', "line 2"),
        (b"[]", "not an object"),
        (b"\xff", "UTF-8"),
    ],
)
async def test_a_refused_key_set_names_the_cause(tmp_path, content, cause):
    (tmp_path / "jwks").write_bytes(content)
    with pytest.raises(zt.ConfigurationError, match=cause):
        await Tokens(OWN, "a", jwks_url=f"file:{tmp_path / 'jwks'}").check()


async def test_the_issuer_of_a_foreign_token_is_named_escaped_and_at_a_limited_rate(jwks, caplog):
    logins = Authentication([Tokens(OWN, "a", jwks_url=jwks)])
    for issuer in PARTNER, PARTNER, "a\nb" + "c" * 1000, *map(str, range(50)):
        with pytest.raises(zt.Rejected, match="the token's issuer is '"):
            await logins._prove(Shown(bearer(issuer).encode(), None))
    first, second, *rest = caplog.messages
    assert f"issuer '{PARTNER}'; accepted here: access tokens of {OWN}" in first
    assert "'a\\nbc" in second
    assert len(second) < 500
    assert len(rest) < 20
