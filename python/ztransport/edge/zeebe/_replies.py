"""Extracts from Zeebe's replies the keys and ids of created entities, for the audit log."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from ztransport.edge import zeebe
from ztransport.edge.zeebe._messages import DecodeError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from ztransport.edge._calls import Call

_DEFINITIONS: Final = {
    "process": ("bpmnProcessId", "processDefinitionKey"),
    "decision": ("dmnDecisionId", "decisionKey"),
    "decisionRequirements": ("dmnDecisionRequirementsId", "decisionRequirementsKey"),
    "form": ("formId", "formKey"),
}
"""The kinds of definition in a deployment, each with the names of its id and key fields."""


def _instance(reply: Any) -> dict[str, object]:
    return {
        "instance_key": str(reply.processInstanceKey),
        "process": reply.bpmnProcessId,
        "definition_key": str(reply.processDefinitionKey),
        "version": reply.version,
    }


def _decision(reply: Any) -> dict[str, object]:
    return {
        "result_key": str(reply.decisionEvaluationKey or reply.decisionInstanceKey),
        "decision": reply.decisionId,
        "definition_key": str(reply.decisionKey),
        "version": reply.decisionVersion,
    }


def _conditional(reply: Any) -> dict[str, object]:
    started = [str(instance.processInstanceKey) for instance in reply.processInstances]
    return {"result_key": str(reply.conditionalEvaluationKey), "instance_keys": started}


def _key(reply: Any) -> dict[str, object]:
    return {"result_key": str(reply.key)}


def _definition(kind: str, found: Any) -> dict[str, object]:
    name, key = (getattr(found, field) for field in _DEFINITIONS[kind])
    return {"kind": kind, "id": name, "key": str(key), "version": found.version}


def _definitions(reply: Any) -> Iterator[dict[str, object]]:
    for deployment in reply.deployments:
        for field, found in deployment.ListFields():
            yield _definition(field.name, found)


def _resources(reply: Any) -> dict[str, object]:
    return _key(reply) | {"definitions": list(_definitions(reply))}


def _processes(reply: Any) -> dict[str, object]:
    return _key(reply) | {
        "definitions": [_definition("process", process) for process in reply.processes]
    }


_READERS: Final[dict[str, tuple[Any, Callable[[Any], dict[str, object]]]]] = {
    f"{zeebe.SERVICE}/{name}": (zeebe.class_of(message), read)
    for name, message, read in (
        ("BroadcastSignal", "KeyRequest", _key),
        ("CreateProcessInstance", "CreateProcessInstanceResponse", _instance),
        # This reply is parsed as a CreateProcessInstanceResponse, because it starts with the same
        # four fields.
        ("CreateProcessInstanceWithResult", "CreateProcessInstanceResponse", _instance),
        ("DeployProcess", "DeployProcessResponse", _processes),
        ("DeployResource", "DeployResourceResponse", _resources),
        ("EvaluateConditional", "EvaluateConditionalResponse", _conditional),
        ("EvaluateDecision", "EvaluateDecisionResponse", _decision),
        ("PublishMessage", "KeyRequest", _key),
        ("SetVariables", "KeyRequest", _key),
    )
}


def add_details(call: Call, reply: bytes) -> None:
    """Add a reply's keys and ids to the call's audit fields. A malformed reply is only noted."""
    if reply and (reader := _READERS.get(call.method)) is not None:
        kind, read = reader
        try:
            call.details |= read(kind.FromString(reply))
        except DecodeError:
            call.details["reply"] = "UNREADABLE"
