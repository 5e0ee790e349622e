"""JSON requests reach a gRPC server as the user wrote them, or are refused."""

import json

import pytest
from google.protobuf import any_pb2, descriptor_pb2, wrappers_pb2

from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan import messages

PLACES = {
    "field": lambda text: {"raw_value": text},
    "JSON name": lambda text: {"rawValue": text},
    "list": lambda text: {"parts": ["", text]},
    "nested": lambda text: {"children": [{"children": [{"rawValue": text}]}]},
    "map": lambda text: {"named": {"key": text}},
    "wrapper": lambda text: {"wrapped": text},
    "any": lambda text: {"packed": {"@type": "x/shop.Entry", "rawValue": text}},
    "any wrapper": lambda text: {
        "packed": {"@type": "x/google.protobuf.BytesValue", "value": text}
    },
}


@pytest.fixture(scope="module")
def encode(tmp_path_factory):
    described = descriptor_pb2.FileDescriptorSet()
    for module in (any_pb2, wrappers_pb2):
        module.DESCRIPTOR.CopyToProto(described.file.add())
    imports = [one.name for one in described.file]
    file = described.file.add(name="a.proto", package="shop", syntax="proto3", dependency=imports)
    entry, many = file.message_type.add(name="Entry"), {"label": "LABEL_REPEATED"}
    pair = entry.nested_type.add(name="NamedEntry", options={"map_entry": True})
    pair.field.add(name="key", number=1, type="TYPE_STRING")
    pair.field.add(name="value", number=2, type="TYPE_BYTES")
    entry.field.add(name="raw_value", number=1, type="TYPE_BYTES")
    entry.field.add(name="parts", number=2, type="TYPE_BYTES", **many)
    entry.field.add(name="children", number=3, type_name=".shop.Entry", **many)
    entry.field.add(name="named", number=4, type_name=".shop.Entry.NamedEntry", **many)
    entry.field.add(name="wrapped", number=5, type_name=".google.protobuf.BytesValue")
    entry.field.add(name="packed", number=6, type_name=".google.protobuf.Any")
    service = file.service.add(name="Store")
    service.method.add(name="Put", input_type=".shop.Entry", output_type=".shop.Entry")
    path = tmp_path_factory.mktemp("set") / "shop.pb"
    path.write_bytes(described.SerializeToString())
    return lambda value: messages.encoded(json.dumps(value).encode(), path, "shop.Store/Put", "it")


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("text", ['{"item": "rice"}', "rice cake", "cmljZQ==cmljZQ=="])
def test_text_that_is_not_base64_is_refused_in_any_bytes_field(encode, place, text):
    with pytest.raises(BenchError, match="is a bytes field: write its value in base64"):
        encode(PLACES[place](text))


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("text", ["+/9yaWM=", "-_9yaWM"])
def test_base64_of_either_alphabet_is_sent_with_or_without_padding(encode, place, text):
    assert b"\xfb\xffric" in encode(PLACES[place](text))
