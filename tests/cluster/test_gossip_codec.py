"""The gossip codec: valid messages round-trip, and invalid ones are rejected."""

from __future__ import annotations

from typing import Any

import hypothesis
import psutil
import pytest
from hypothesis import strategies as st

from ztransport import _errors, gossip

KEY = bytes(range(32))
words = st.integers(0, 2**64 - 1)
sids = st.integers(1, 2**64 - 1)
seqs = st.integers(0, 2**32 - 1)
incarnations = st.integers(0, 2**31 - 1)
octets = st.integers(0, 255)
names = st.text(min_size=1, max_size=60).filter(lambda text: len(text.encode()) <= 255)
ports = st.integers(0, 65_535)
addresses = st.one_of(
    st.builds("{}:{}".format, st.ip_addresses(v=4), ports),
    st.builds("[{}]:{}".format, st.ip_addresses(v=6), ports),
)


def versioned(kind: Any, **fields: Any) -> Any:
    """A Hypothesis strategy for gossip messages with a valid pair of counters.

    A message's `version` field must not exceed its `incarnation` field.
    """
    pairs = st.tuples(incarnations, incarnations).map(sorted)
    return pairs.flatmap(
        lambda pair: st.builds(
            kind, incarnation=st.just(pair[1]), version=st.just(pair[0]), **fields
        )
    )


summaries = st.builds(
    gossip.Summary, sids, st.sampled_from(["alive", "suspect", "dead", "left"]), incarnations,
    incarnations,
)  # fmt: skip
properties = st.dictionaries(st.text(min_size=1, max_size=20), st.binary(max_size=60), max_size=4)
messages = st.one_of(
    st.builds(gossip.Ping, seqs, words),
    st.builds(gossip.Ack, seqs, words),
    st.builds(gossip.PingRequest, seqs, sids),
    st.builds(gossip.Nack, seqs),
    versioned(
        gossip.Alive, sid=sids, generation=words, reach=octets, installed=octets, ready=octets,
        address=addresses, name=names, properties=properties,
    ),
    st.builds(gossip.Suspect, sids, incarnations, sids, octets),
    st.builds(gossip.Dead, sids, incarnations, sids),
    st.builds(gossip.Left, sids, incarnations),
    versioned(gossip.Refute, sid=sids),
    st.builds(gossip.Digest, st.integers(0, 1), st.binary(min_size=1024, max_size=1024)),
    st.builds(gossip.Part, st.booleans(), st.booleans()),
    st.builds(gossip.Summaries, st.lists(summaries, max_size=5).map(tuple)),
    st.builds(gossip.Want, st.lists(sids, max_size=5).map(tuple)),
    st.builds(gossip.Hello, words, names),
    st.builds(gossip.HelloReply, words, octets, words),
)  # fmt: skip


def is_mapped(message: Any) -> bool:
    """Return whether the address is IPv4-mapped IPv6, which decodes as plain IPv4."""
    return isinstance(message, gossip.Alive) and "::ffff:" in message.address


@pytest.mark.slow
@hypothesis.given(st.lists(messages, max_size=4))
def test_gossip_messages_round_trip(given: list[Any]) -> None:
    hypothesis.assume(not any(is_mapped(message) for message in given))
    assert gossip.decode(gossip.encode(given)) == given


@pytest.mark.slow
@hypothesis.given(
    st.lists(messages, max_size=2),
    sids,
    st.integers(1, 2**48 - 1),
    words,
    octets,
    st.sampled_from(["sealed", "hello", "hello_reply"]),
    st.sampled_from(["chacha20-poly1305", "aes-256-gcm"]),
    st.sampled_from([KEY, None]),
)
def test_sealing_and_opening_a_datagram_returns_its_header_fields_and_body(
    given: list[Any], sender: int, counter: int, receiver: int, epoch: int, kind: Any, cipher: Any,
    key: bytes | None,
) -> None:  # fmt: skip
    body = gossip.encode(given)
    shared: dict[str, Any] = {"key": key, "cluster": "c", "receiver": receiver, "cipher": cipher}
    datagram = gossip.seal(body, sender=sender, counter=counter, epoch=epoch, kind=kind, **shared)
    assert len(datagram) == len(body) + gossip.ENVELOPE_BYTES
    opened = gossip.open(datagram, epoch=epoch, **shared)
    assert opened == (kind, epoch, sender, counter, body)


SEALED: dict[str, Any] = {"key": KEY, "cluster": "c", "receiver": 2}


@pytest.mark.slow
@hypothesis.given(st.integers(0, 10**6), st.integers(1, 255))
def test_a_modified_datagram_is_rejected(at: int, flip: int) -> None:
    body = gossip.encode([gossip.Suspect(5, 1, 6, 0)])
    datagram = bytearray(gossip.seal(body, sender=1, counter=1, **SEALED))
    datagram[at % len(datagram)] ^= flip
    with pytest.raises(_errors.ProtocolError):
        gossip.open(bytes(datagram), **SEALED)


@pytest.mark.parametrize(
    "other",
    [{"key": bytes(32)}, {"key": None}, {"cluster": "d"}, {"receiver": 3}, {"epoch": 1},
     {"cipher": "aes-256-gcm"}],
)  # fmt: skip
def test_a_datagram_opens_only_with_matching_key_cluster_receiver_epoch_and_cipher(
    other: dict[str, Any],
) -> None:
    datagram = gossip.seal(b"", sender=1, counter=1, **SEALED)
    assert gossip.open(datagram, **SEALED).body == b""
    with pytest.raises(_errors.ProtocolError):
        gossip.open(datagram, **{**SEALED, **other})


@hypothesis.given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_or_raise_protocol_error(body: bytes) -> None:
    try:
        found = gossip.decode(body)
    except _errors.ProtocolError:
        return
    again = gossip.decode(gossip.encode(found))
    assert again == found


def test_unknown_message_types_are_skipped() -> None:
    known = gossip.encode([gossip.Nack(1)])
    assert gossip.decode(b"\x28\x02ab" + known + b"\x7f\x00") == [gossip.Nack(1)]


@pytest.mark.parametrize(
    "message",
    [
        gossip.Nack(2**32),
        "ping",
        gossip.Left(0, 1),
        gossip.Left(1, 2**31),
        gossip.Refute(1, 1, 2),
        gossip.Digest(0, b"short"),
        gossip.Digest(2, bytes(1024)),
        gossip.Hello(1, ""),
        gossip.Hello(1, "n" * 256),
        gossip.Alive(1, 1, 0, 0, 1, 0, 0, "localhost:1", "n"),
        gossip.Alive(1, 1, 0, 0, 1, 0, 0, "127.0.0.1:1", "n", {"k": bytes(766)}),
        gossip.Summaries((gossip.Summary(1, "asleep", 0, 0),)),  # type: ignore[arg-type]
    ],
)
def test_encoding_rejects_an_out_of_range_field(message: Any) -> None:
    with pytest.raises(_errors.ConfigurationError):
        gossip.encode([message])


def test_an_encoding_error_does_not_repeat_its_class_name_in_its_message() -> None:
    for message in (gossip.Ping(-1, 2), gossip.Hello(1, "n" * 256)):
        with pytest.raises(_errors.ConfigurationError) as raised:
            gossip.encode([message])
        assert "Error" not in str(raised.value)


def test_a_body_beyond_the_datagram_limit_is_rejected() -> None:
    digest = gossip.Digest(0, bytes(1024))
    assert len(gossip.encode([digest] * 8)) < gossip.DATAGRAM_BYTES_MAX - gossip.ENVELOPE_BYTES
    with pytest.raises(_errors.LimitExceeded):
        gossip.encode([digest] * 9)
    capacity = gossip.DATAGRAM_BYTES_MAX - gossip.ENVELOPE_BYTES
    assert len(gossip.seal(bytes(capacity), sender=1, counter=1, **SEALED)) == capacity + 34
    with pytest.raises(_errors.LimitExceeded):
        gossip.seal(bytes(capacity + 1), sender=1, counter=1, **SEALED)


@pytest.mark.parametrize(
    "wrong",
    [{"sender": 0}, {"counter": 0}, {"counter": 2**48}, {"kind": "loud"}, {"cipher": "rot13"},
     {"key": b"short"}, {"key": "text"}, {"sender": -1}, {"sender": 2**64}, {"receiver": 2**64},
     {"epoch": 256}],
)  # fmt: skip
def test_encrypting_a_datagram_with_invalid_arguments_raises_configuration_error(
    wrong: dict[str, Any],
) -> None:
    chosen: dict[str, Any] = {**SEALED, "sender": 1, "counter": 1, **wrong}
    with pytest.raises(_errors.ConfigurationError):
        gossip.seal(b"", **chosen)


def test_fifty_suspect_messages_fit_in_a_1200_byte_datagram() -> None:
    suspicions = [gossip.Suspect(sid, 1, 7, 0) for sid in range(1, 59)]
    assert len(gossip.encode(suspicions)) + gossip.ENVELOPE_BYTES <= 1_200


@pytest.mark.parametrize(
    "other",
    [{"key": bytes(32)}, {"key": None}, {"cluster": "other"}, {"cipher": "aes-256-gcm"},
     {"epoch": 1}],
)  # fmt: skip
def test_a_cached_key_serves_only_the_arguments_that_it_was_derived_from(other):
    choices = [SEALED, SEALED | other]
    datagrams = [gossip.seal(b"x", sender=1, counter=1, **chosen) for chosen in choices]
    for datagram, right, wrong in zip(datagrams, choices, reversed(choices), strict=True):
        assert gossip.open(datagram, **right).body == b"x"
        with pytest.raises(_errors.ProtocolError):
            gossip.open(datagram, **wrong)


def test_a_key_that_is_changed_in_place_is_another_key():
    changing = SEALED | {"key": bytearray(KEY)}
    datagram = gossip.seal(b"", sender=1, counter=1, **changing)
    changing["key"][0] ^= 1
    with pytest.raises(_errors.ProtocolError):
        gossip.open(datagram, **changing)


@pytest.mark.slow
def test_the_cache_of_keys_stays_bounded_and_right_however_many_keys_are_used():
    def use(numbers):
        for number in numbers:
            chosen = SEALED | {"key": (number // 20_000 + number % 2).to_bytes(32)}
            datagram = gossip.seal(b"", sender=number, counter=1, **chosen)
            assert gossip.open(datagram, **chosen).sender == number
        return psutil.Process().memory_info().rss

    first = gossip.seal(b"", sender=1, counter=1, **SEALED)
    filled = use(range(1, 20_000))
    # Without eviction, these would take over 100 MB.
    assert use(range(20_000, 200_000)) - filled < 20e6
    assert gossip.seal(b"", sender=1, counter=1, **SEALED) == first
