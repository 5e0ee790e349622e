"""Builds the protobuf classes of Zeebe's gateway protocol from a table of their fields.

The edge and the brokers behind it use these message classes. Clients have their own generated
classes, and a descriptor pool allows only one message per name, so these are in a private pool.
They declare only the fields that are needed; protobuf preserves unknown fields. Numbers and names
are those of Zeebe 8.9's ``gateway.proto``; job leases and ``UpdateJobPriority`` follow 8.10's
documentation.
"""

from __future__ import annotations

from typing import Any, Final

from ztransport._base.checks import edge_extra

with edge_extra("protobuf"):
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
    from google.protobuf.message import DecodeError

__all__ = ["DecodeError", "class_of"]

_TEXT: Final = descriptor_pb2.FieldDescriptorProto.TYPE_STRING
_NUMBER: Final = descriptor_pb2.FieldDescriptorProto.TYPE_INT64
_BYTES: Final = descriptor_pb2.FieldDescriptorProto.TYPE_BYTES

_MESSAGES: Final[dict[str, dict[str, tuple[int, int | str]]]] = {
    "TopologyResponse": {
        "brokers[]": (1, "BrokerInfo"),
        "clusterSize": (2, _NUMBER),
        "partitionsCount": (3, _NUMBER),
        "replicationFactor": (4, _NUMBER),
        "gatewayVersion": (5, _TEXT),
    },
    "BrokerInfo": {
        "nodeId": (1, _NUMBER),
        "host": (2, _TEXT),
        "port": (3, _NUMBER),
        "partitions[]": (4, "Partition"),
        "version": (5, _TEXT),
    },
    # Zeebe's role and health fields are omitted, so clients read their default, 0, which means
    # LEADER and HEALTHY.
    "Partition": {"partitionId": (1, _NUMBER)},
    "DeployResourceRequest": {"resources[]": (1, "Resource"), "tenantId": (2, _TEXT)},
    "Resource": {"name": (1, _TEXT), "content": (2, _BYTES)},
    "DeployResourceResponse": {
        "key": (1, _NUMBER),
        "deployments[]": (2, "Deployment"),
        "tenantId": (3, _TEXT),
    },
    "DeployProcessResponse": {"key": (1, _NUMBER), "processes[]": (2, "ProcessMetadata")},
    "Deployment": {
        "process": (1, "ProcessMetadata"),
        "decision": (2, "DecisionMetadata"),
        "decisionRequirements": (3, "DecisionRequirementsMetadata"),
        "form": (4, "FormMetadata"),
    },
    "DecisionMetadata": {
        "dmnDecisionId": (1, _TEXT),
        "version": (3, _NUMBER),
        "decisionKey": (4, _NUMBER),
    },
    "DecisionRequirementsMetadata": {
        "dmnDecisionRequirementsId": (1, _TEXT),
        "version": (3, _NUMBER),
        "decisionRequirementsKey": (4, _NUMBER),
    },
    "FormMetadata": {"formId": (1, _TEXT), "version": (2, _NUMBER), "formKey": (3, _NUMBER)},
    "DeleteResourceRequest": {"resourceKey": (1, _NUMBER), "deleteHistory": (3, _NUMBER)},
    "ProcessMetadata": {
        "bpmnProcessId": (1, _TEXT),
        "version": (2, _NUMBER),
        "processDefinitionKey": (3, _NUMBER),
        "resourceName": (4, _TEXT),
        "tenantId": (5, _TEXT),
    },
    "CreateProcessInstanceRequest": {
        "processDefinitionKey": (1, _NUMBER),
        "bpmnProcessId": (2, _TEXT),
        "version": (3, _NUMBER),
        "variables": (4, _TEXT),
        "tenantId": (6, _TEXT),
    },
    "CreateProcessInstanceWithResultRequest": {
        "request": (1, "CreateProcessInstanceRequest"),
        "requestTimeout": (2, _NUMBER),
    },
    "CreateProcessInstanceResponse": {
        "processDefinitionKey": (1, _NUMBER),
        "bpmnProcessId": (2, _TEXT),
        "version": (3, _NUMBER),
        "processInstanceKey": (4, _NUMBER),
        "tenantId": (5, _TEXT),
    },
    "PublishMessageRequest": {
        "name": (1, _TEXT),
        "correlationKey": (2, _TEXT),
        "timeToLive": (3, _NUMBER),
        "messageId": (4, _TEXT),
        "variables": (5, _TEXT),
        "tenantId": (6, _TEXT),
    },
    "PublishMessageResponse": {"key": (1, _NUMBER), "tenantId": (2, _TEXT)},
    "BroadcastSignalRequest": {"signalName": (1, _TEXT), "tenantId": (3, _TEXT)},
    "EvaluateDecisionRequest": {
        "decisionKey": (1, _NUMBER),
        "decisionId": (2, _TEXT),
        "tenantId": (4, _TEXT),
    },
    "EvaluateDecisionResponse": {
        "decisionKey": (1, _NUMBER),
        "decisionId": (2, _TEXT),
        "decisionVersion": (4, _NUMBER),
        "decisionInstanceKey": (12, _NUMBER),
        "decisionEvaluationKey": (13, _NUMBER),
    },
    "EvaluateConditionalRequest": {"tenantId": (1, _TEXT), "processDefinitionKey": (2, _NUMBER)},
    "EvaluateConditionalResponse": {
        "processInstances[]": (1, "ProcessInstanceReference"),
        "conditionalEvaluationKey": (2, _NUMBER),
    },
    "ProcessInstanceReference": {"processInstanceKey": (2, _NUMBER)},
    "ActivateJobsRequest": {
        "type": (1, _TEXT),
        "worker": (2, _TEXT),
        "timeout": (3, _NUMBER),
        "maxJobsToActivate": (4, _NUMBER),
        "fetchVariable[]": (5, _TEXT),
        "requestTimeout": (6, _NUMBER),
        "tenantIds[]": (7, _TEXT),
        "tenantFilter": (8, _NUMBER),
    },
    "StreamActivatedJobsRequest": {
        "type": (1, _TEXT),
        "worker": (2, _TEXT),
        "timeout": (3, _NUMBER),
        "fetchVariable[]": (5, _TEXT),
        "tenantIds[]": (6, _TEXT),
        "tenantFilter": (7, _NUMBER),
    },
    # The jobs are declared as bytes, so that each is forwarded unchanged.
    "ActivateJobsResponse": {"jobs[]": (1, _BYTES)},
    "ActivatedJob": {
        "key": (1, _NUMBER),
        "type": (2, _TEXT),
        "processInstanceKey": (3, _NUMBER),
        "bpmnProcessId": (4, _TEXT),
        "processDefinitionVersion": (5, _NUMBER),
        "processDefinitionKey": (6, _NUMBER),
        "elementId": (7, _TEXT),
        "elementInstanceKey": (8, _NUMBER),
        "customHeaders": (9, _TEXT),
        "worker": (10, _TEXT),
        "retries": (11, _NUMBER),
        "deadline": (12, _NUMBER),
        "variables": (13, _TEXT),
        "tenantId": (14, _TEXT),
        "jobLeaseToken": (21, _TEXT),
    },
    "CompleteJobRequest": {"jobKey": (1, _NUMBER), "variables": (2, _TEXT)},
    "FailJobRequest": {
        "jobKey": (1, _NUMBER),
        "retries": (2, _NUMBER),
        "errorMessage": (3, _TEXT),
        "retryBackOff": (4, _NUMBER),
        "jobLeaseToken": (6, _TEXT),
    },
    # A generic message, used to parse any Zeebe message whose first field is the key of the
    # affected entity.
    "KeyRequest": {"key": (1, _NUMBER)},
}


def _pool() -> descriptor_pool.DescriptorPool:
    file = descriptor_pb2.FileDescriptorProto(name="edge.proto", package="edge", syntax="proto3")
    for name, fields in _MESSAGES.items():
        described = file.message_type.add(name=name)
        for field, (number, kind) in fields.items():
            is_message = isinstance(kind, str)
            described.field.add(
                name=field.removesuffix("[]"),
                number=number,
                label=3 if field.endswith("[]") else 1,
                type=11 if is_message else kind,
                type_name=f".edge.{kind}" if is_message else None,
            )
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return pool


_POOL: Final = _pool()

_CLASSES: Final = {
    name: message_factory.GetMessageClass(_POOL.FindMessageTypeByName(f"edge.{name}"))
    for name in _MESSAGES
}
"""Keeps all classes alive: protobuf 4.22 crashes if a nested message's class was collected."""


def class_of(name: str) -> Any:
    """Return the protobuf class of a message in `_MESSAGES`."""
    return _CLASSES[name]
