"""What a user can choose for a run, from the command line, a TOML file, Python or pytest.

All four use the same names. `profile_of` checks them and makes the plan; every mistake is a
BenchError of one line, before anything is started.
"""

from __future__ import annotations

import dataclasses
import difflib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import ztransport as zt
from ztransport._formats import files as formats
from ztransport_bench.host.processes import BenchError
from ztransport_bench.host.tls_settings import CIPHERS
from ztransport_bench.plan import handler as handlers
from ztransport_bench.plan import options, payloads, quantities, workloads
from ztransport_bench.plan.payloads import SIZE_MAX, Bodies
from ztransport_bench.plan.workloads import Profile, Workload

__all__ = ["CUSTOM", "PATTERNS", "Settings", "budget", "profile_of", "read"]

CUSTOM = "custom"
PATTERNS = {
    "request": "request/reply",
    "publish": "publish",
    "gateway": "request/reply through a gateway",
    "connect": "new connection and one request",
}
SIZE, TIMESTAMP_BYTES = 128, 16
CONNECTIONS_MAX, IN_FLIGHT_MAX = 9_000, 65_536
RATE_MAX, RTT_S_MAX = 1e7, 1.0
IN_FLIGHT = {"request": 64, "gateway": 64, "publish": 256, "connect": 16}
"""Messages in flight at which the search for capacity starts, unless they are large or slow."""
PATHS = ("payload", "csv", "directory", "tls_ca_file", "tls_cert", "tls_key")

Number = str | float
Names = str | Sequence[str]


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The options of `ztransport bench run`, as they were given; None is "not given"."""

    size: Number | None = None
    payload: Path | str | bytes | Callable[[int], Any] | None = None
    metadata: Names | Mapping[str, object] = field(default=(), repr=False)
    p99: Number | None = None
    rate: Number | Sequence[Number] = ()
    connections: Number | None = None
    in_flight: Number | None = None
    pattern: str | None = None
    handler: str | Callable[..., Any] | None = None
    loop: str | None = None
    profile: str = "quick"
    workload: Names = ()
    variant: Names = ()
    without: Names = ()
    blocks: Number | None = None
    seconds: Number | None = None
    cipher: str = "aes-gcm"
    rtt: Number | None = None
    label: str | None = None
    seed: Number | None = None
    port: Number = 0
    directory: Path | str | None = None
    csv: Path | str | None = None
    scheduler: str | None = None
    hosts: Names = ()
    place: Names = ()
    remote_python: str | None = None
    tls_ca_file: Path | str | None = None
    tls_cert: Path | str | None = None
    tls_key: Path | str | None = None
    base: Path = Path()
    """The directory in which the handler's module is looked for."""

    def changed(self, given: Mapping[str, Any]) -> Settings:
        """These settings with others on top. Raises BenchError for an unknown name."""
        known = [one.name for one in dataclasses.fields(self) if one.name != "base"]
        values = {key.replace("-", "_"): one for key, one in given.items() if one is not None}
        for name in values.keys() - known:
            close = difflib.get_close_matches(name, known, 1)
            hint = f"did you mean {close[0]}?" if close else "see ztransport bench run --help"
            raise BenchError(f"there is no setting {name}: {hint}")
        for name, value in values.items():
            if isinstance(value, dict | bool) and name != "metadata":
                raise BenchError(f"{name} = {value}: give text or a number")
        if "handler" in values:
            values["base"] = Path()
        return dataclasses.replace(self, **values)

    def count(self, name: str, low: int, high: int) -> int | None:
        """A setting that is a whole number. Raises BenchError."""
        if (value := getattr(self, name)) is None:
            return None
        return quantities.count(f"--{name.replace('_', '-')}", value, low, high)

    def names(self, name: str) -> list[str]:
        """A setting that has any number of values, in a list or separated by commas."""
        words = (word for one in _listed(getattr(self, name)) for word in str(one).split(","))
        return [word.strip() for word in words if word.strip()]


def read(path: Path) -> Settings:
    """The settings of a TOML file, whose paths are relative to it. Raises BenchError."""
    try:
        table = formats.read_toml(path, "name a TOML file with the options of bench run")
        settings = Settings().changed(table)
    except zt.ConfigurationError as error:
        raise BenchError(str(error)) from None
    except BenchError as error:
        raise BenchError(f"{path}: {error}") from None
    given = {name: getattr(settings, name) for name in PATHS}
    files = {name: path.parent / Path(str(one)).expanduser() for name, one in given.items() if one}
    return dataclasses.replace(settings.changed(files), base=path.parent)


def profile_of(settings: Settings) -> Profile:
    """The plan of a run. Raises BenchError."""
    profile = options.changed(
        workloads.profile(str(settings.profile)),
        only=settings.names("variant"),
        without=settings.names("without"),
        works=settings.names("workload"),
        blocks=settings.count("blocks", 1, options.BLOCKS_MAX),
        seconds=None
        if settings.seconds is None
        else quantities.seconds("--seconds", settings.seconds),
    )
    if custom := _workload(settings):
        profile = dataclasses.replace(
            profile, workloads=(CUSTOM,), custom=custom, single_rate=False
        )
    rates = sorted({_rate(one, profile.open_s) for one in _listed(settings.rate)})
    return dataclasses.replace(
        profile,
        rates=tuple(rates),
        cipher_suite=CIPHERS[_choice("--cipher", settings.cipher, [*CIPHERS])],
        rtt_s=_rtt(settings.rtt),
        p99_s=budget(settings.p99),
        label=None if settings.label is None else str(settings.label),
    )


def _workload(settings: Settings) -> Workload | None:
    """The user's workload, if any setting describes one. A rate alone applies to a preset too."""
    own = ("size", "payload", "connections", "in_flight", "pattern", "handler", "loop")
    given = [name for name in own if getattr(settings, name) is not None]
    given += ["metadata"] if settings.metadata else []
    if settings.names("workload"):
        if given:
            flag = given[0].replace("_", "-")
            raise BenchError(f"--workload names a preset, which has its own --{flag}: give one")
        return None
    if not given and not _listed(settings.rate):
        return None
    pattern = _choice("--pattern", settings.pattern or "request", [*PATTERNS])
    payload = payloads.payload(settings.payload)
    size = _size(settings.size, payload, pattern)
    connections = settings.count("connections", 1, CONNECTIONS_MAX) or 1
    in_flight = settings.count("in_flight", connections, IN_FLIGHT_MAX)
    if pattern == "connect" and settings.connections is not None:
        in_flight = in_flight or connections
    publishes = pattern == "publish"
    return Workload(
        name=CUSTOM,
        title=f"{PATTERNS[pattern]}, {_shown_payload(size, payload)}",
        pattern="publish" if publishes else "connect" if pattern == "connect" else "request",
        via="gateway" if pattern == "gateway" else "broker",
        payload_bytes=size,
        payload=None if isinstance(payload, Bodies) else payload,
        bodies=payload if isinstance(payload, Bodies) else None,
        metadata=payloads.metadata(
            settings.metadata
            if isinstance(settings.metadata, Mapping)
            else _listed(settings.metadata)
        ),
        connections=1 if publishes else connections,
        publishers=connections if publishes else 1,
        subscribers=int(publishes),
        window=math.ceil((in_flight or IN_FLIGHT[pattern]) / connections),
        # With TLS at two proxies a new connection costs ten times what it does in plaintext.
        rate_share=0.04 if pattern == "connect" else 0.3,
        window_is_fixed=in_flight is not None,
        handler=_handler(settings, publishes=publishes),
    )


def _handler(settings: Settings, *, publishes: bool) -> handlers.Handler | None:
    loop = settings.loop and _choice("--loop", settings.loop, handlers.LOOPS)
    if settings.handler is None:
        if loop:
            raise BenchError("--loop chooses the event loop of a handler: give --handler too")
        return None
    if publishes:
        if loop not in (None, "trio"):
            raise BenchError(f"--loop {loop}: the broker's queues need Trio; leave it out")
        loop = "trio"
    if callable(settings.handler):
        return handlers.of_function(settings.handler, loop)
    return handlers.named(str(settings.handler), settings.base, loop)


def _size(given: Number | None, payload: bytes | Bodies | None, pattern: str) -> int:
    """The size of a message; of a folder's files their mean."""
    wanted = None if given is None else quantities.size("--size", given)
    stamp = TIMESTAMP_BYTES if pattern == "publish" else 0  # before a payload, or in random bytes
    if payload is None:
        sizes, low, high = [SIZE if wanted is None else wanted], stamp, SIZE_MAX
    else:
        files = payload.files if isinstance(payload, Bodies) else [payload]
        sizes, low, high = list(map(len, files)), 0, SIZE_MAX - stamp
        if wanted is not None and sizes != [wanted]:
            has = f"{sizes[0]:,} bytes" if len(sizes) == 1 else "sizes of its own"
            raise BenchError(f"--size {given}: the payload has {has}; leave one out")
    if not all(low <= size <= high for size in sizes):
        raise BenchError(f"--size {given or max(sizes)}: a message has {low} to {high:,} bytes")
    return sum(sizes) // max(1, len(sizes))


def _shown_payload(size: int, payload: bytes | Bodies | None) -> str:
    if not isinstance(payload, Bodies):
        return _shown_size(size)
    if payload.function is not None:
        return f"bodies of {payload.function.name}"
    return f"{len(payload.files):,} files of {_shown_size(size)} on average"


def _shown_size(size: int) -> str:
    units = ((1 << 20, "MiB"), (1 << 10, "KiB"))
    whole = (f"{size // unit} {name}" for unit, name in units if size and size % unit == 0)
    return next(whole, f"{size:,} B")


def _rate(given: Number, window_s: float) -> float:
    rate = quantities.rate("--rate", given, RATE_MAX)
    if rate * window_s < workloads.SENDS_MIN:
        raise BenchError(
            f"--rate {given}: a window of {window_s:.2g} s would have fewer than "
            f"{workloads.SENDS_MIN} messages; raise --rate or --seconds"
        )
    return rate


def _rtt(given: Number | None) -> float:
    seconds = 0.0 if given is None else quantities.seconds("--rtt", given)
    if seconds > RTT_S_MAX:
        raise BenchError(f"--rtt {given}: give at most 1s, with a unit, such as 20ms")
    return seconds


def budget(given: Number | None) -> float | None:
    """The seconds of --p99. Raises BenchError."""
    if given is None:
        return None
    seconds = quantities.seconds("--p99", given)
    if seconds >= 1 and str(given).strip()[-1].isdigit():
        raise BenchError(f"--p99 {given} can mean {given}ms or {given}s: write the unit")
    if not seconds:
        raise BenchError(f"--p99 {given}: give a time above zero, such as 5ms")
    return seconds


def _choice(flag: str, given: object, choices: Sequence[str]) -> str:
    if (word := str(given).strip().lower()) not in choices:
        raise BenchError(f"{flag} {given}: choose among {', '.join(choices)}")
    return word


def _listed(given: Any) -> list[Any]:
    return list(given) if isinstance(given, list | tuple) else [given]
