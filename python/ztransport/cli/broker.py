"""The command `ztransport broker`."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, Final

from ztransport._errors import ConfigurationError
from ztransport.broker._server import SUBSCRIBER_HOLD_SECONDS, leftovers_of, open_broker
from ztransport.cli._command import run_with_settings
from ztransport.cli._node import NODE_COMMON, node_table
from ztransport.cli._run import FAILED, fail
from ztransport.cli._server import SERVER, serve, server_arguments
from ztransport.cli._settings import Setting, Settings, under
from ztransport.cli._values import BYTES, COUNT, NAME, SECONDS, Kind
from ztransport.topics import Topics

_logger = logging.getLogger("ztransport")


def _declaration(text: str) -> tuple[str, str]:
    topic, _, node_id = (part.strip() for part in text.partition("="))
    if not topic or not node_id:
        raise ValueError(f"must be TOPIC=NODE_ID, such as orders=billing, not {text!r}")
    if "," in node_id:
        raise ValueError(f"must name one node id, not {node_id!r}: repeat it for each subscriber")
    return topic, node_id


class _Declarations(Setting):
    """Pairs of topic and node id. A TOML file may also give a table, as `Topics` takes it."""

    def parse(self, value: object, place: str) -> Any:
        if not (isinstance(value, dict) and value):
            return super().parse(value, place)
        pairs = []
        for topic, given in value.items():
            names = given if isinstance(given, list) else [given]
            if not (names and all(isinstance(name, str) for name in names)):
                raise ConfigurationError(
                    f"{place}: the subscribers of {topic!r} must be a list of node ids: write, for"
                    ' example, "orders.eu" = ["billing"]'
                )
            if isinstance(given, str) and "," in given:
                names = [name.strip() for name in given.split(",") if name.strip()]
                text = "%s: the subscribers of %r are read as %s: write them as a list"
                _logger.warning(text, place, topic, names)
            pairs += [(topic, name) for name in names]
        return tuple(pairs)

    def replaced(self, old: Any, new: Any, file: str, winner: str) -> None:
        if dropped := ", ".join("=".join(pair) for pair in old if pair not in new):
            text = "%s replaces the subscribers of %s, and drops %s: declare all in one place"
            _logger.warning(text, winner, file, dropped)


TOPICS: Final = under(
    "Topics",
    Setting("partitions", COUNT, "Number of partitions of each topic.", 1),
    Setting("topics_max", COUNT, "Maximum number of topics.", 256),
    Setting(
        "queue_messages_max",
        COUNT,
        "Maximum number of messages in the queue of one partition.",
        131_072,
    ),
    Setting(
        "queue_bytes_max",
        BYTES,
        "Maximum total size of the messages in the queue of one partition.",
        64 << 20,
    ),
)
SUBSCRIBERS: Final = under(
    "Subscribers",
    Setting(
        "credit_timeout",
        SECONDS,
        "Disconnect a subscriber that is behind and has made no progress for this long. By "
        "default, the broker disconnects the subscriber after 5s, but only while the queue is "
        "full.",
    ),
    Setting(
        "subscriber_hold",
        SECONDS,
        "How long a full queue refuses new messages rather than drop the messages that a "
        "disconnected subscriber has not read. There is no time limit for a subscriber that is "
        "declared with --subscriber and has read the queue before. With 0, the broker drops the "
        "unread messages of any disconnected subscriber as soon as it needs the space.",
        SUBSCRIBER_HOLD_SECONDS,
    ),
    Setting(
        "subscriber_grace",
        SECONDS,
        "Keep a disconnected subscriber's committed offset and unread messages for at most this "
        "long. By default, the broker keeps them as long as the queue has space.",
    ),
    Setting(
        "gateway",
        NAME,
        "Let the gateway with this node id, or with an id that matches this pattern, subscribe on "
        "behalf of other nodes. Without this option, every peer may subscribe on behalf of other "
        "nodes. But if you give --node-identity, only the gateways that you list here have that "
        "right.",
        many=True,
        field="gateways",
    ),
)
DECLARED: Final = _Declarations(
    "subscriber",
    Kind("TOPIC=NODE_ID", _declaration),
    "Declare a subscriber, to keep the topic's messages for it even before it connects. Add "
    "#NAME for a named subscription.",
    many=True,
    field="subscribers",
    heading="Subscribers",
)
ONE_WORKER: Final = Setting(
    "workers",
    COUNT,
    "Must be 1, because a broker keeps its queues in the memory of a single process.",
    1,
    heading="Server",
)

_COMMON: Final = {*NODE_COMMON, "listen", "client_auth", "partitions", "subscriber"}


async def _broker(settings: Settings) -> None:
    """Run a broker, which queues published messages in memory for subscribers."""
    if settings["workers"] != 1:
        raise ConfigurationError(
            "a broker cannot have --workers: each process would have its own queues. Run several"
            " brokers behind `ztransport gateway`"
        )
    declared: dict[str, list[str]] = {}
    for topic, node_id in settings["subscriber"] or ():
        declared.setdefault(topic, []).append(node_id)
    topics = Topics(**settings.fields(TOPICS), subscribers=declared)
    async with open_broker(
        topics=topics, **settings.fields(SUBSCRIBERS), **server_arguments(settings)
    ) as broker:
        broker.node.handle("echo", lambda message: message.payload)
        await serve(settings, broker.node)
    leftovers_of(broker).report()
    lost, unacknowledged = leftovers_of(broker).subscribers()
    states = {"are lost for": lost, "were sent, but are unacknowledged by": unacknowledged}
    if faults := [f"{state} {_listed(names)}" for state, names in states.items() if names]:
        fail(
            f"ztransport broker: confirmed messages {', and '.join(faults)}: let subscribers catch"
            " up before a stop, or raise --drain-timeout",
            FAILED,
        )


def _listed(names: Sequence[str]) -> str:
    return ", ".join(map(repr, names[:5])) + " and others" * (len(names) > 5)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a broker until it is stopped."""
    table = (*SERVER, *TOPICS, DECLARED, *SUBSCRIBERS, ONE_WORKER, *node_table("broker"))
    run_with_settings("broker", _broker, table, arguments, "broker", common=_COMMON)
