"""Gossip's messages are native objects, and behave as frozen dataclasses."""

import contextlib
import copy
import dataclasses
import gc
import inspect
import pickle
import typing
import weakref
from collections import OrderedDict
from types import MappingProxyType

import pytest

from ztransport import ConfigurationError, gossip

ALIVE = gossip.Alive(1, 2, 3, 3, 1, 0, 0, "10.0.0.1:80", "a", {"k": b"v"})
MESSAGES = [
    gossip.Ping(1, 2),
    gossip.Ack(1, 2),
    gossip.PingRequest(1, 2),
    gossip.Nack(1),
    ALIVE,
    gossip.Suspect(1, 2, 3, 4),
    gossip.Dead(1, 2, 3),
    gossip.Left(1, 2),
    gossip.Refute(1, 3, 2),
    gossip.Digest(1, bytes(1024)),
    gossip.Part(last=True, more=False),
    gossip.Summaries((gossip.Summary(1, "dead", 3, 2),)),
    gossip.Want((1, 2)),
    gossip.Hello(1, "a"),
    gossip.HelloReply(1, 2, 3),
]
every_message = pytest.mark.parametrize("message", MESSAGES, ids=lambda one: type(one).__name__)


def decoded(message):
    (found,) = gossip.decode(gossip.encode([message]))
    return found


def copies(message):
    protocols = range(pickle.HIGHEST_PROTOCOL + 1)
    pickled = [pickle.loads(pickle.dumps(message, protocol)) for protocol in protocols]
    return [copy.copy(message), copy.deepcopy(message), *pickled]


def test_every_type_of_message_is_tested():
    assert [type(message) for message in MESSAGES] == list(typing.get_args(gossip.Message))


@every_message
def test_a_message_takes_its_fields_by_position_and_by_name(message):
    kind = type(message)
    fields = dataclasses.asdict(message)
    assert kind(**fields) == kind(*fields.values()) == dataclasses.replace(message) == message
    assert tuple(inspect.signature(kind).parameters) == kind.__match_args__ == tuple(fields)
    assert set(typing.get_type_hints(kind)) == {"code", *fields}
    listed = ", ".join(f"{name}={value!r}" for name, value in fields.items())
    assert repr(message) == f"{kind.__name__}({listed})"
    assert message.code == gossip.encode([message])[0]
    with pytest.raises(TypeError):
        kind()


@every_message
def test_a_message_and_its_decoded_twin_are_copied_and_pickled(message):
    for twin in (*copies(message), *copies(decoded(message))):
        assert (twin, hash(twin)) == (message, hash(message))


@every_message
def test_a_message_is_frozen(message):
    for name in (*message.__match_args__, "other"):
        with pytest.raises(dataclasses.FrozenInstanceError, match=name):
            setattr(message, name, 1)
        with pytest.raises(dataclasses.FrozenInstanceError, match=name):
            delattr(message, name)


@every_message
def test_a_cycle_through_any_field_is_collected(message):
    class Holder:
        pass

    holders = [Holder() for _ in message.__match_args__]
    for name, holder in zip(message.__match_args__, holders, strict=True):
        holder.message = dataclasses.replace(message, **{name: holder})
    references = [weakref.ref(holder) for holder in holders]
    del holders, holder
    gc.collect()
    assert not any(reference() for reference in references)


def test_messages_of_different_types_differ():
    assert gossip.Ping(1, 2) != gossip.Ack(1, 2)


def test_each_description_gets_its_own_empty_properties():
    one, other = (gossip.Alive(*dataclasses.astuple(ALIVE)[:-1]) for _ in range(2))
    assert one.properties == {}
    assert one.properties is not other.properties


def test_decoded_properties_are_read_only_and_built_once():
    alive = decoded(ALIVE)
    assert alive.properties is alive.properties
    with pytest.raises(TypeError):
        alive.properties["k"] = b"w"


@pytest.mark.parametrize("kind", [dict, OrderedDict, MappingProxyType])
@pytest.mark.parametrize("value", [b"v", "v", bytearray(b"v"), memoryview(b"v")])
def test_properties_are_any_mapping_of_texts_or_buffers_in_any_order(kind, value):
    alive = dataclasses.replace(ALIVE, properties=kind({"z": b"", "k": value}))
    assert list(decoded(alive).properties.items()) == [("k", b"v"), ("z", b"")]


@pytest.mark.parametrize("wrong", [[], {1: b""}, {"k": 1}, {"k": "\ud800"}, {"\ud800": b""}])
def test_other_properties_are_refused(wrong):
    with pytest.raises(ConfigurationError, match="propert"):
        gossip.encode([dataclasses.replace(ALIVE, properties=wrong)])


@every_message
@pytest.mark.parametrize("number", [0, 2, 2**31 - 1, 2**31])
def test_a_number_in_any_field_is_refused_or_decodes_again(message, number):
    for name in message.__match_args__:
        changed = dataclasses.replace(message, **{name: number})
        with contextlib.suppress(ConfigurationError):
            assert decoded(changed) == changed


def test_an_encoding_error_names_the_field():
    with pytest.raises(ConfigurationError, match=r"Suspect\.health"):
        gossip.encode([gossip.Suspect(1, 2, 3, 256)])


@every_message
def test_a_message_class_cannot_be_subclassed(message):
    with pytest.raises(TypeError, match="not an acceptable base type"):
        type("Subclass", (type(message),), {})
