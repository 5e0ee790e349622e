"""Verifies a variant before it is measured: it must answer, and encrypt exactly as planned.

A few calls pass a recording relay. They are those of the user's load if the server or the client
is the user's, and otherwise echoes.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from ztransport_bench.host.errors import BenchError, ClientError, InvalidMeasurement
from ztransport_bench.host.tls_settings import FALLBACK_GROUP, GROUP
from ztransport_bench.plan import command_option
from ztransport_bench.plan.targets import HTTP, TCP, ZT
from ztransport_bench.plan.variants import MTLS, PLAIN, TLS, Hop, Variant
from ztransport_bench.plan.workloads import Entry, Workload
from ztransport_bench.record import validity
from ztransport_bench.servers import refusals
from ztransport_bench.testbed import follower_watch, readiness
from ztransport_bench.testbed.clients import IDLE_CALLS_MAX, NOT_DIALLED
from ztransport_bench.testbed.hosts import HostLost, Hosts
from ztransport_bench.testbed.load_generator import CLUSTER, Asked, Result

CALLS = 3
CALLS_S = 0.05
"""A variant gets up to `CALLS` calls, which must begin within this time."""
RETRY_S = 2.0
"""If none succeeds, it gets up to `IDLE_CALLS_MAX` more within this time."""
ECHO_BYTES = 65_536
"""An echo fills several TLS records, so that the capture shows their largest size."""
MARKER_BYTES = 32
_SHOWN = {PLAIN: "plaintext", TLS: "TLS without a client certificate", MTLS: "mutual TLS"}
_DUTIES = {
    PLAIN: "serves plaintext on {port}, in the protocol of your load",
    TLS: "serves TLS 1.3 on {port} with {cert} and {key}, and requires no client certificate",
    MTLS: "serves TLS 1.3 on {port}, and requires a client certificate from {ca}",
}
_UNREACHABLE = "UNAVAILABLE"
"""The gRPC status of a proxy that cannot reach its server."""
_UNSET = "unset the variables that configure ztransport's servers"
_NO_REPLY = "its calls do not wait for the server: let each await a reply"
_AS_SUBJECT = (
    f". This --method is a subject of ZT/1, in the cluster {CLUSTER}; for HTTP, write 'GET /path'"
)
_GREETING = "check that your client begins TLS before any greeting if server.is_proxied"


class GroupChanged(Exception):
    """The load now offers `FALLBACK_GROUP`, so all variants must start again with it."""


@dataclass(slots=True)
class Verifier:
    """Verifies the running variants of a session, and keeps what their captures show."""

    hosts: Hosts
    work: Workload | None
    measure: Callable[[Asked], Result]
    tell: Callable[[str], None]
    followers: follower_watch.Followers
    hops: dict[str, object] = field(default_factory=dict)
    """The TLS parameters of each encrypted variant, by its key."""
    cluster_hops: dict[str, list[dict[str, object]]] = field(default_factory=dict)
    """What a capture showed on each hop of a cluster, by the variant's name."""

    def await_ready(self, variant: Variant) -> None:
        """Wait for the first answer of a command's new server. Raises BenchError at its limit.

        The user's client is left alone, because each setup of it may change the server's state.
        """
        work = self.work
        if work is None or not work.commands or work.client or variant.is_reference:
            return
        spec = replace(self._calls(variant, work.via), calls_max=1, repeats_bodies=False)
        if cause := readiness.await_answer(spec, self.measure, self.tell):
            self.hosts.broker.note_failure(variant)
            raise _failure(spec, cause, f"see its log, and {_check_command(spec)}")

    def verify(self, variant: Variant, entries: Sequence[Entry], wanted: dict[str, str]) -> None:
        """Check a variant whose TLS must have the `wanted` parameters.

        Raises BenchError if it does not answer, or if its command encrypts wrongly, and
        InvalidMeasurement if its wire differs from the plan for another reason. Raises
        GroupChanged if its command needs the other key exchange.
        """
        first, *others = entries
        for entry in others:
            self._call(self._calls(variant, entry))
        spec = self._calls(variant, first)
        try:
            if variant.is_cluster:
                self._verify_cluster(spec, wanted)
            else:
                self._verify_outer_hop(spec, wanted)
        except BenchError:
            if wanted["group"] == GROUP and self._answers_with_fallback_group(spec):
                raise GroupChanged from None
            self.hosts.broker.note_failure(variant)
            if spec.work.commands and (ended := self.hosts.broker.ended(variant)):
                raise _failure(spec, ended, "see its log") from None
            raise

    def _answers_with_fallback_group(self, spec: Asked) -> bool:
        """Try the other key exchange, if the user's server has refused the usual one.

        The load keeps it either way, because the run ends unless this succeeds. To offer both at
        once would cost only such a server a second ClientHello.
        """
        if not spec.work.commands or spec.variant.has_front:
            return False
        if not self.hosts.generators[0].entry_refuses(spec.variant, GROUP):
            return False
        for agent in self.hosts.all:
            agent.use_group(FALLBACK_GROUP)
        try:
            return bool(self._measure(spec)["completed"])
        except BenchError:
            return False

    def _calls(self, variant: Variant, entry: Entry) -> Asked:
        work = self.work
        if work and (work.handler or work.client):
            work = replace(work, connections=1, publishers=1, window=1)
        else:  # The second connection shows whether it resumes the first's TLS session.
            work = replace(echo(entry, secrets.token_bytes(ECHO_BYTES)), connections=2)
        # The earlier side follows the new one, and gets the same messages.
        repeats = variant.is_before
        return Asked(variant, work, None, CALLS_S, 0.0, calls_max=CALLS, repeats_bodies=repeats)

    # The calls.

    def _call(self, spec: Asked) -> None:
        """Make the calls. Raises BenchError unless the server answers."""
        result = self._measure(spec)
        has_timed_out = result["errors"].keys() & validity.UNFINISHED
        if not (_is_answered(spec, result) or has_timed_out):
            result = self._measure(_retry(spec))
        if _is_answered(spec, result):
            return
        cause = spec.describe_first_error(result)
        name, _ = result.get("first_error") or ("", "")
        if spec.variant.has_front:  # The record keeps why a variant is skipped, but no secret.
            self.tell(f"warning: a call failed with {spec.variant.side}: {cause}")
            cause = ", ".join({*result["errors"], *result["statuses"]})
        raise _failure(spec, cause, refusals.remedy_of_status(name))

    def _measure(self, spec: Asked) -> Result:
        try:
            return self.measure(spec)
        except HostLost:
            raise
        except ClientError as error:
            cause, newline, details = str(error).partition("\n")
            text = f"{cause} (with the variant {spec.variant.side}){newline}{details}"
            if spec.work.commands:
                text += f"\nAlso {_GREETING if spec.variant.has_front else _check_command(spec)}."
            raise ClientError(text) from None
        except BenchError as error:
            for agent in self.hosts.generators:
                agent.start_generator()
            raise _failure(spec, str(error)) from None
        finally:  # A failure of the server is the cause of any other.
            self.hosts.broker.raise_handler_failure()

    def _require_traffic(self, spec: Asked) -> None:
        """Raise ClientError unless bytes flow both ways during the calls of a set-up client."""
        assert spec.work.client is not None  # only a client has its own library
        agent = self.hosts.generators[0]
        sent, received = agent.entry_bytes(spec.variant)
        for calls in (spec, _retry(spec)):  # A client may answer some calls from a cache.
            self._measure(calls)
            sent_after, received_after = agent.entry_bytes(spec.variant)
            if sent_after > sent and received_after > received:
                return
        cause = _NO_REPLY if sent_after > sent else NOT_DIALLED
        raise ClientError(f"{spec.work.client.title} failed: {cause}")

    # The captures.

    @contextmanager
    def _tapped(self, spec: Asked) -> Iterator[None]:
        with ExitStack() as cleanup:
            for agent in self.hosts.generators:
                agent.tap_entry(spec.variant, spec.work.via)
                cleanup.callback(agent.untap_entry, spec.variant)
            yield

    def _verify_outer_hop(self, spec: Asked, wanted: dict[str, str]) -> None:
        variant = spec.variant
        with self._tapped(spec):
            self._call(spec)
            if spec.work.wire == TCP:
                self._require_traffic(spec)
            capture = self.hosts.generators[0].tapped_entry(variant)
        security = str(capture.pop("security"))
        if security != PLAIN:
            self._accept(variant, capture, wanted)
        planned = MTLS if variant.is_mutual else TLS if variant.is_encrypted else PLAIN
        if security == planned:
            return
        cause = f"a capture shows {_SHOWN[security]}"
        if spec.work.commands:
            raise _failure(spec, cause)
        raise InvalidMeasurement(f"{variant.name} must be {planned}, but {cause}: {_UNSET}")

    def _verify_cluster(self, spec: Asked, wanted: dict[str, str]) -> None:
        """Check each hop of a cluster that was started with taps."""
        variant = spec.variant
        self._call(spec)
        # The user's messages may be empty or unknown, but each connection names its cluster.
        marker = CLUSTER.encode()
        if spec.work.payload and not (spec.work.handler or spec.work.client):
            marker = spec.work.payload[:MARKER_BYTES]
        by_role: dict[str, dict[str, object]] = {}
        for agent in self.hosts.all:
            by_role.update(agent.tapped(variant, marker))
        captures = [(hop, by_role[hop.destination]) for hop in variant.hops()]
        if variant.followers and spec.work.handler:
            captures += self.followers.captured_of_user(variant, partial(self.measure, spec))
        elif variant.followers:
            captures += self.followers.captured(variant, marker)
        hops = [self._verify_hop(variant, hop, capture, wanted) for hop, capture in captures]
        # A profile may have a variant both with and without followers. The longer list of hops is
        # kept, since it includes the shorter.
        if len(hops) >= len(self.cluster_hops.get(variant.name, [])):
            self.cluster_hops[variant.name] = hops

    def _verify_hop(
        self, variant: Variant, hop: Hop, capture: dict[str, object], wanted: dict[str, str]
    ) -> dict[str, object]:
        """Return a hop as a record has it. Raises InvalidMeasurement if its capture differs."""
        must_be_visible = hop.security == PLAIN
        if capture["security"] != hop.security or capture["payload_visible"] != must_be_visible:
            raise InvalidMeasurement(
                f"{variant.name}: the hop from {hop.source} to {hop.destination} must be "
                f"{hop.security}, but a capture shows {capture['security']} with the payload "
                f"{'visible' if capture['payload_visible'] else 'hidden'}: {_UNSET}"
            )
        if hop.security != PLAIN:
            self._accept(variant, capture, wanted)
        return {**hop._asdict(), **capture}

    def _accept(self, variant: Variant, hop: dict[str, object], wanted: dict[str, str]) -> None:
        """Record a TLS hop. Raises InvalidMeasurement if its parameters are not the run's."""
        parameters: dict[str, Any] = {name: hop[name] for name in wanted}
        if parameters != wanted:
            remedy = "choose another --cipher or proxy"
            if variant.protocol == TCP:
                remedy = "let your client use server.ssl, or choose its cipher with --cipher"
            raise InvalidMeasurement(
                f"{variant.name} negotiated {validity.shown(parameters)}, which does not compare "
                f"with {validity.shown(wanted)}: {remedy}"
            )
        self.hops.setdefault(variant.key, hop)


def echo(entry: Entry, payload: bytes) -> Workload:
    """Return one call at a time to the built-in echo."""
    size = len(payload)
    return Workload(
        name="probe", title="", pattern="request", payload_bytes=size, payload=payload, via=entry
    )


def has_success(result: Result, protocol: str) -> bool:
    """Whether a call succeeded. An HTTP redirect or refusal is cheaper than the real reply."""
    return bool(result["completed"] > (result["rejected"] if protocol == HTTP else 0))


def _is_answered(spec: Asked, result: Result) -> bool:
    if has_success(result, spec.variant.protocol):
        return True
    # The user's functions have passed their trial, so their failures are results of the run.
    is_tried = (spec.work.handler or spec.work.client) and not spec.work.commands
    return bool(is_tried and result["sent"] and _UNREACHABLE not in result["errors"])


def _retry(spec: Asked) -> Asked:
    return replace(spec, seconds=RETRY_S, calls_max=IDLE_CALLS_MAX, repeats_bodies=False)


def _failure(spec: Asked, cause: str, remedy: str | None = None) -> BenchError:
    variant = spec.variant
    server = spec.work.handler
    if variant.has_front or not (server and server.commands):
        return BenchError(f"{variant.name} does not work: {cause}")
    text = f"{server.name} does not work with the variant {variant.side}: {cause}"
    hint = _AS_SUBJECT if variant.protocol == ZT else ""
    return BenchError(f"{text}; {remedy or _check_command(spec)}{hint}")


def _check_command(spec: Asked) -> str:
    security = spec.variant.listened
    return f"check that {command_option.TITLES[security]} {_DUTIES[security]}"
