"""The paths that a message can take from the load generator to the server.

`plain`, `tls` and `mtls` go straight to the server. The twins of `plain` are controls: the same
again in processes of their own. With a proxy in front of a plaintext server, `proxy-plain` is the
hop without encryption and `proxy-tls` terminates TLS at the proxy. `proxy-mesh` has a second proxy
on the client's host and TLS between the two; `proxy-mtls` is such a pair with mutual TLS.

Every variant encrypts the same hop, the one between client and server. A gateway reaches its broker
in plaintext in all of them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from ztransport_bench.host.processes import BenchError
from ztransport_bench.proxies import KINDS, Tool

__all__ = [
    "AUTO",
    "MTLS",
    "PLAIN",
    "REFERENCE",
    "TLS",
    "TWINS",
    "VARIANTS",
    "Variant",
    "chosen",
    "resolved",
]

PLAIN, TLS, MTLS = "plain", "tls", "mtls"
TWINS = ("plain-twin-1", "plain-twin-2")
AUTO = "auto"
PREFERRED = ("nginx", "haproxy", "envoy")


@dataclass(frozen=True, slots=True)
class Variant:
    """How the generator dials ("plain", "tls", "mtls"), and through which proxy in which shape."""

    name: str
    dialled: str
    shape: str | None = None
    proxy: str | None = None
    broker: str = "ztransport.broker"
    """The module that is the broker: another one is measured as a variant of its own."""

    @property
    def listened(self) -> str:
        """How the gateway or the broker is dialled in the end."""
        return self.dialled if self.proxy is None else PLAIN

    @property
    def require_alpn(self) -> bool:
        """Whether what the generator dials answers ALPN."""
        return self.proxy is None or KINDS[self.proxy].answers_alpn

    @property
    def encrypts_between_proxies(self) -> bool:
        """Whether there is a proxy on either side."""
        return self.shape in ("mesh", MTLS)

    @property
    def is_encrypted(self) -> bool:
        """Whether any hop is TLS."""
        return self.dialled != PLAIN or self.encrypts_between_proxies

    @property
    def is_mutual(self) -> bool:
        """Whether the client of its TLS hop presents a certificate."""
        return MTLS in (self.dialled, self.shape)


def _variants() -> list[Variant]:
    direct = [Variant(name, PLAIN) for name in (PLAIN, *TWINS)]
    direct += [Variant(name, name) for name in (TLS, MTLS)]
    return direct + [
        Variant(f"proxy-{shape}:{kind.name}", TLS if shape == "tls" else PLAIN, shape, kind.name)
        for kind in KINDS.values()
        for shape in kind.shapes
    ]


VARIANTS = {variant.name: variant for variant in _variants()}
REFERENCE = Variant("reference", PLAIN)
"""A plaintext echo without the user's code. Every run measures it, to tell the machine's speed."""


def chosen(names: Sequence[str]) -> list[Variant]:
    """The variants of these names, in their own order. Raises BenchError for an unknown name."""
    for name in names:
        if name not in VARIANTS:
            known = ", ".join(VARIANTS)
            raise BenchError(f"there is no variant {name}: choose among {known}")
    return [variant for variant in VARIANTS.values() if variant.name in names]


def resolved(
    names: Sequence[str], tools: Mapping[str, Tool], without: Collection[str] = ()
) -> list[Variant]:
    """The variants of these names, with a proxy for `auto` and none that `without` names.

    `auto` never stands for a third party's repack. Raises BenchError.
    """
    usable = (name for name in PREFERRED if name in tools and not tools[name].is_repack)
    proxy = next((name for name in usable if name not in without), "relay")
    every = chosen([name.replace(f":{AUTO}", f":{proxy}") for name in names])
    if unknown := set(without) - {*VARIANTS, *KINDS}:
        raise BenchError(f"there is no {', '.join(sorted(unknown))} to leave out: see bench list")
    if not (kept := [one for one in every if not {one.name, one.proxy} & {*without}]):
        raise BenchError("no variant is left: leave out fewer")
    return kept
