"""The edge's definitions of Zeebe's protocol, compared with the newest ``gateway.proto``."""

import json

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc_tools import protoc

from tests.support.tools import built
from ztransport.edge import Call, zeebe
from ztransport.edge.zeebe import _replies
from ztransport.edge.zeebe._messages import _MESSAGES

NEWER = {"AssignProcessInstanceBusinessId", "UpdateJobPriority", "jobLeaseToken"}
"""Names from Zeebe 8.10's documentation that this ``gateway.proto`` does not have yet."""

WHOLE_NUMBERS = {3, 4, 5, 8, 14}
"""Protobuf field types that are varints on the wire."""


@pytest.fixture
def protocol(tmp_path):
    out = tmp_path / "descriptors"
    assert not protoc.main(["protoc", f"-I{built('gateway')}", f"-o{out}", "gateway.proto"])
    pool = descriptor_pool.DescriptorPool()
    pool.Add(descriptor_pb2.FileDescriptorSet.FromString(out.read_bytes()).file[0])
    return pool.FindFileByName("gateway.proto")


def filled(descriptor, depth=0):
    """Build a message whose strings are their field names, and int64s 1000 + the field number."""
    message = message_factory.GetMessageClass(descriptor)()
    for field in descriptor.fields:
        place = getattr(message, field.name)
        if field.message_type and depth < 2:
            inner = place.add() if field.is_repeated else place
            inner.CopyFrom(filled(field.message_type, depth + 1))
        elif field.type == field.TYPE_STRING and field.is_repeated:
            place.append(field.name)
        elif field.type == field.TYPE_STRING:
            setattr(message, field.name, field.name)
        elif field.type == field.TYPE_INT64:
            setattr(message, field.name, 1_000 + field.number)
    return message


def test_field_numbers_and_wire_types_match_gateway_proto(protocol):
    for name in _MESSAGES.keys() - {"KeyRequest"}:
        theirs = protocol.message_types_by_name[name].fields_by_name
        for ours in zeebe.class_of(name).DESCRIPTOR.fields:
            if ours.name not in NEWER:
                shapes = {
                    (one.number, one.type in WHOLE_NUMBERS, one.is_repeated)
                    for one in (ours, theirs[ours.name])
                }
                assert len(shapes) == 1, (name, ours.name)


def test_the_edge_finds_the_tenant_and_job_key_in_every_gateway_call(protocol):
    methods = protocol.services_by_name["Gateway"].methods
    assert {method.name for method in methods} == zeebe.CALLS - NEWER
    for method in methods:
        path, request = f"{zeebe.SERVICE}/{method.name}", filled(method.input_type)
        subject = zeebe.subject_of(path, request.SerializeToString())
        names = getattr(request, "request", request).DESCRIPTOR.fields_by_name
        named = tuple(name for name in ("tenantId", "tenantIds") if name in names)
        assert tuple(set(subject.tenants) - {zeebe.DEFAULT_TENANT}) == named, method.name
        assert subject.job == getattr(request, "jobKey", 0), method.name
        assert method.server_streaming == (path in zeebe.WORKER_CALLS)


def test_the_audit_log_gets_the_keys_and_process_ids_of_replies(protocol):
    for method in protocol.services_by_name["Gateway"].methods:
        reply = filled(method.output_type)
        call = Call(f"{zeebe.SERVICE}/{method.name}", b"", {}, None)
        _replies.add_details(call, reply.SerializeToString())
        written = json.dumps(call.details)
        assert "variables" not in written
        for name in ("key", "processInstanceKey", "bpmnProcessId", "decisionEvaluationKey"):
            if hasattr(reply, name) and not method.server_streaming:
                assert f'"{getattr(reply, name)}"' in written, (method.name, name)
