"""Formats the messages that ``ztransport topics --peek`` has read."""

from __future__ import annotations

import base64
from datetime import UTC, datetime

from ztransport.cli._terminal import escaped, printable
from ztransport.cli._topic_admin import Peeked


def as_line(message: Peeked) -> str:
    """Return the topic, place, time and payload. The place and the time are values for ``--at``."""
    place = f"{message.partition}:{message.offset}"
    return "\t".join([printable(message.topic), place, iso(message.time), escaped(message.payload)])


def as_json(message: Peeked) -> dict[str, object]:
    """Return the keys of ``--json``. ``payload`` is `None` if the bytes are no UTF-8."""
    try:
        text = message.payload.decode()
    except UnicodeDecodeError:
        text = None
    encoded = base64.b64encode(message.payload).decode()
    return {**message._asdict(), "payload": text, "base64": encoded}


def iso(seconds: float) -> str:
    """Return a Unix time in UTC, rounded down to a millisecond."""
    moment = datetime.fromtimestamp(seconds, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
