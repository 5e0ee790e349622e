"""The settings of `ztransport edge` that authenticate callers."""

from __future__ import annotations

import ipaddress
import logging
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from ztransport.cli._issuers import each_issuer
from ztransport.cli._node import mapping
from ztransport.cli._settings import Setting, under
from ztransport.cli._values import ADDRESS, FILE, FLAG, NAME, PAIR, PASSWORD, SECONDS, Kind
from ztransport.edge.authentication import Authentication, Authenticator, Certificates, Proxy

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ztransport.cli._settings import Settings
    from ztransport.edge.token_endpoint import Issuer

URL: Final = Kind("URL")
DN: Final = Kind("DN")
CLAIM: Final = Kind("CLAIM")
FILTER: Final = Kind("FILTER")
HEADER: Final = Kind("HEADER")

KEYS_FILE: Final = "token-keys.json"

LEEWAY_SECONDS_HIGH: Final = 300.0
PREFIX_BITS_LOW: Final = 7
"""The edge warns about a ``--leeway`` above `LEEWAY_SECONDS_HIGH`, and about a ``--proxy`` network
with a prefix shorter than `PREFIX_BITS_LOW`, which is wider than any private network.
"""

_logger = logging.getLogger("ztransport.edge")

ENDPOINT: Final = under(
    "Token endpoint",
    Setting(
        "token_endpoint",
        ADDRESS,
        "Serve a token endpoint at this address, which issues OAuth tokens to the clients that "
        "the --users files list.",
    ),
    Setting(
        "token_endpoint_url",
        URL,
        "The token endpoint's public URL, which becomes the iss claim of its tokens.",
    ),
    Setting(
        "token_keys",
        FILE,
        "File of the keys that sign the tokens. The edge creates the file if it is missing. The "
        f"default is {KEYS_FILE}, in the folder of the last --users file.",
    ),
    Setting("token_lifetime", SECONDS, "Lifetime of issued tokens, at most 1h.", 600.0),
    Setting("token_audience", NAME, "The aud claim of issued tokens.", "zeebe-api"),
)

PROVIDER: Final = under(
    "Authentication",
    Setting(
        "issuer",
        URL,
        "Accept the access tokens of this identity provider. For several providers, write each "
        "provider's options after its --issuer, with --audience last.",
    ),
    Setting("audience", NAME, "The value that a token's aud claim must have.", many=True),
    Setting(
        "without_audience",
        FLAG,
        "Do not check the aud claim of tokens. You must then give --required-claim.",
        False,
    ),
    Setting(
        "required_claim", PAIR, "Accept only tokens whose claim NAME has this VALUE.", many=True
    ),
    Setting(
        "token_type",
        NAME,
        "Accept tokens with this typ header: at+jwt, jwt, or none for tokens without the header. "
        "Keycloak's access tokens count as at+jwt.",
        ("at+jwt",),
        many=True,
    ),
    Setting(
        "token_algorithm",
        NAME,
        "Accepted signature algorithm.",
        ("ES256", "RS256", "PS256"),
        many=True,
    ),
    Setting(
        "name_claim",
        CLAIM,
        "Claim that holds the caller's name. If you list several, the edge uses the first claim "
        "that the token has.",
        ("client_id", "azp", "sub"),
        many=True,
    ),
    Setting(
        "groups_claim",
        CLAIM,
        "Claim with the caller's groups.",
        ("groups", "cognito:groups"),
        many=True,
    ),
    Setting(
        "roles_claim",
        CLAIM,
        "Claim with the caller's roles.",
        ("roles", "realm_access.roles"),
        many=True,
    ),
    Setting("scopes_claim", CLAIM, "Claim with the token's scopes.", ("scope", "scp"), many=True),
    Setting(
        "jwks_url",
        URL,
        "URL or file:PATH of the provider's public keys. By default, the edge finds the URL by "
        "OpenID Connect discovery.",
    ),
    Setting(
        "issuer_trust",
        FILE,
        "CAs that verify the provider's TLS certificate; by default the system's CAs.",
    ),
    Setting(
        "issuer_allow_http",
        FLAG,
        "Allow fetching the provider's keys without TLS. Use this only on a trusted network.",
        False,
    ),
    Setting("issuer_timeout", SECONDS, "Timeout of requests to the provider.", 5.0),
)

DIRECTORY: Final = under(
    "LDAP",
    Setting("directory", URL, "Check passwords at this LDAP server."),
    Setting(
        "directory_trust",
        FILE,
        "CAs that verify the LDAP server's certificate; by default the system's CAs.",
    ),
    Setting("user_dn", DN, "Template of a user's DN, such as uid={name},ou=people,dc=example."),
    Setting(
        "user_base",
        DN,
        "Search for users below this DN, instead of building their DN from --user-dn.",
    ),
    Setting(
        "user_filter", FILTER, "LDAP filter that finds a user below --user-base.", "(uid={name})"
    ),
    Setting(
        "name_attribute",
        NAME,
        "Attribute of the user's entry that holds the caller's name. By default, the name is the "
        "login name.",
    ),
    Setting(
        "bind_dn",
        DN,
        "DN of the account with which the edge searches the directory. Without this option, the "
        "edge searches for users anonymously, and searches for groups with the account of the "
        "user who logs in.",
    ),
    Setting("bind_password", PASSWORD, "Password of --bind-dn: env:NAME or file:PATH."),
    Setting("group_base", DN, "Search for a user's groups below this DN."),
    Setting(
        "group_filter",
        FILTER,
        "LDAP filter that finds a user's groups below --group-base.",
        "(|(member={dn})(uniqueMember={dn})(memberUid={name}))",
    ),
    Setting("group_attribute", NAME, "Attribute with a group's name.", "cn"),
)

CALLERS: Final = (
    *under(
        "Authentication",
        Setting("users", FILE, "Password file, made by `ztransport users`.", many=True),
        Setting("certificates", FLAG, "Identify callers by their client certificates.", False),
        Setting(
            "leeway",
            SECONDS,
            "Clock skew to tolerate when checking whether a token is valid yet or has expired.",
            30.0,
        ),
    ),
    *ENDPOINT,
    *(replace(setting, leader="issuer") for setting in PROVIDER),
    *DIRECTORY,
    *under(
        "Trusted proxies",
        Setting(
            "proxy",
            Kind("PEER"),
            "A proxy to trust, given by its IP address, its network or a name in its certificate.",
            many=True,
        ),
        Setting("proxy_identity", HEADER, "Header in which the proxy names the caller."),
        Setting(
            "proxy_certificate", HEADER, "Header in which the proxy sends the client's certificate."
        ),
        Setting(
            "proxy_address",
            HEADER,
            "Header in which the proxy sends the client's address.",
            "x-forwarded-for",
        ),
    ),
)


def _need_first(table: Sequence[Setting]) -> dict[str, tuple[str, ...]]:
    return {setting.name: (table[0].name,) for setting in table[1:]}


NEEDS: Final = {
    **_need_first(ENDPOINT),
    **_need_first(PROVIDER),
    **_need_first(DIRECTORY),
    "token_endpoint": ("users",),
    "issuer": ("audience", "without_audience"),
    "leeway": ("issuer", "token_endpoint"),
    "directory": ("user_dn", "user_base"),
    "user_filter": ("user_base",),
    "name_attribute": ("user_base",),
    "group_filter": ("group_base",),
    "group_attribute": ("group_base",),
    "proxy_identity": ("proxy",),
    "proxy_certificate": ("proxy",),
    "proxy_address": ("proxy",),
}
"""For each setting, the settings of which it needs at least one to have any effect."""


def authentication_of(settings: Settings) -> tuple[Authentication, Issuer | None]:
    """Build the configured authenticators, importing only their modules, which load slowly."""
    found: list[Authenticator] = []
    issuer = passwords = None
    if settings["users"]:
        from ztransport.edge.passwords import Passwords

        passwords = Passwords(*settings["users"])
    if passwords is not None and settings["token_endpoint"]:
        from ztransport.edge.token_endpoint import Issuer

        keys = settings["token_keys"] or Path(settings["users"][-1]).with_name(KEYS_FILE)
        if settings["token_keys"] and not Path(keys).exists():
            text = "--token-keys %s does not exist: new keys are created, which other edges lack"
            _logger.warning(text, keys)
        chosen = _renamed(settings, audience="token_audience", lifetime="token_lifetime")
        found.append(issuer := Issuer(passwords, keys, leeway=settings["leeway"], **chosen))
    if settings["issuer"]:
        found += map(_tokens, each_issuer(settings))
    if passwords is not None:
        found.append(passwords)
    if settings["directory"]:
        from ztransport.edge.directory import Directory

        own = _renamed(settings, url="directory", trust="directory_trust")
        found.append(Directory(**own, **settings.fields(DIRECTORY[2:])))
    if settings["certificates"]:
        found.append(Certificates())
    authentication = Authentication(found, proxies=proxies_of(settings))
    _warn(settings)
    return authentication, issuer


def _warn(settings: Settings) -> None:
    """Warn about settings that admit more callers than an operator may expect."""
    if (leeway := settings["leeway"]) > LEEWAY_SECONDS_HIGH:
        text = "--leeway admits tokens for %g s after they expire: synchronize clocks instead"
        _logger.warning(text, leeway)
    for peer in settings["proxy"] or ():
        with suppress(ValueError):
            if ipaddress.ip_network(peer).prefixlen < PREFIX_BITS_LOW:
                text = "--proxy %s lets everybody there speak for any caller: name only the proxy"
                _logger.warning(text, peer)


def _tokens(settings: Settings) -> Authenticator:
    from ztransport.edge.tokens import Tokens

    same = {name: settings[name] for name in ("jwks_url", "leeway", "without_audience")}
    renamed = _renamed(
        settings,
        types="token_type",
        algorithms="token_algorithm",
        names="name_claim",
        groups="groups_claim",
        roles="roles_claim",
        scopes="scopes_claim",
        trust="issuer_trust",
        allow_http="issuer_allow_http",
        timeout="issuer_timeout",
    )
    if settings["issuer_trust"] and (settings["jwks_url"] or "").startswith(("file:", "http:")):
        _logger.warning("--issuer-trust has no effect, as --jwks-url does not begin with https")
    claims = mapping(settings, "required_claim")
    return Tokens(
        settings["issuer"], settings["audience"], required_claims=claims, **same, **renamed
    )


def _renamed(settings: Settings, **names: str) -> dict[str, Any]:
    return {argument: settings[name] for argument, name in names.items()}


def proxies_of(settings: Settings) -> list[Proxy]:
    """Return the trusted proxies."""
    if not settings["proxy"]:
        return []
    proxy = Proxy(
        peers=settings["proxy"],
        identity_header=settings["proxy_identity"] or "",
        certificate_header=settings["proxy_certificate"] or "",
        address_header=settings["proxy_address"],
    )
    return [proxy]
