"""The messages of Zeebe's gateway protocol, and the resource and tenants of each call."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from ztransport._errors import error_reply
from ztransport.edge.zeebe._messages import DecodeError
from ztransport.edge.zeebe._messages import class_of as class_of
from ztransport.grpc import Status

SERVICE: Final = "gateway_protocol.Gateway"

GATEWAY_VERSION: Final = "8.5.0"
"""The version of Zeebe that an edge in front of brokers reports."""

PARTITION_BITS: Final = 51
"""The number of low bits of a Zeebe key that count within a partition. The bits above them are the
partition number, from 1.
"""

DEFAULT_TENANT: Final = "<default>"
"""The tenant of a request whose tenant field is empty."""

PHYSICAL_TENANT: Final = "camunda-physical-tenant"
"""The header that selects one of the separate engines (physical tenants) of a Zeebe cluster. Each
has its own tenants and keys.
"""

DEFAULT_PHYSICAL_TENANT: Final = "default"
"""The physical tenant of a call without the header ``camunda-physical-tenant``."""

TENANTS_MAX: Final = 1_024
"""Limit of the tenants that one call may name."""

NAMES_MAX: Final = 1_024
"""Limit of the deployed files that one audit line lists."""

ActivateJobsRequest: Final = class_of("ActivateJobsRequest")
ActivateJobsResponse: Final = class_of("ActivateJobsResponse")
ActivatedJob: Final = class_of("ActivatedJob")
CompleteJobRequest: Final = class_of("CompleteJobRequest")
CreateProcessInstanceRequest: Final = class_of("CreateProcessInstanceRequest")
CreateProcessInstanceResponse: Final = class_of("CreateProcessInstanceResponse")
DeployResourceRequest: Final = class_of("DeployResourceRequest")
DeployResourceResponse: Final = class_of("DeployResourceResponse")
FailJobRequest: Final = class_of("FailJobRequest")
PublishMessageRequest: Final = class_of("PublishMessageRequest")
PublishMessageResponse: Final = class_of("PublishMessageResponse")
StreamActivatedJobsRequest: Final = class_of("StreamActivatedJobsRequest")
TopologyResponse: Final = class_of("TopologyResponse")
_CreateWithResultRequest: Final = class_of("CreateProcessInstanceWithResultRequest")
_ConditionalRequest: Final = class_of("EvaluateConditionalRequest")
_DeleteRequest: Final = class_of("DeleteResourceRequest")
_EvaluateRequest: Final = class_of("EvaluateDecisionRequest")
_SignalRequest: Final = class_of("BroadcastSignalRequest")
_KeyRequest: Final = class_of("KeyRequest")


def parsed(kind: Any, payload: bytes) -> Any:
    """Parse a message. Raises `Rejected` with ``INVALID_ARGUMENT`` if it is malformed."""
    try:
        return kind.FromString(payload)
    except DecodeError:
        raise error_reply(Status.INVALID_ARGUMENT, "the message cannot be read") from None


@dataclasses.dataclass(slots=True)
class Subject:
    """The facts of a Zeebe request that authorization, routing and the audit log need."""

    resource: str = ""
    """The name that a rule's ``resources`` match, such as a job type or a process id."""
    job: int = 0
    """The key of the job that the call acts on, whose type is then the resource; else 0."""
    partition: int = 0
    """The partition that the call must go to, numbered from 1; 0 if any will do."""
    correlation: bytes | None = None
    """A message's correlation key, which selects the partition. It may be empty."""
    details: dict[str, object] = dataclasses.field(default_factory=dict, compare=False)
    """Extra fields for the audit log."""
    tenants: tuple[str, ...] = dataclasses.field(default=(), compare=False)
    """The tenants that the request names; empty if its message has no such field."""
    wait: float = dataclasses.field(default=0.0, compare=False)
    """Seconds for which the request asks the broker to wait for a result."""
    leaves_tenants_open: bool = dataclasses.field(default=False, compare=False)
    """Whether the gateway is to choose the tenants (``tenantFilter`` is ``ASSIGNED``)."""


def _key_detail(key: int) -> dict[str, object]:
    # The audit log gets Zeebe's keys as strings, because many JSON tools round numbers above 2^53.
    return {"key": str(key)} if key > 0 else {}


def _in_tenant(subject: Subject, *tenants: str) -> Subject:
    if len(tenants) > TENANTS_MAX:
        raise error_reply(Status.INVALID_ARGUMENT, f"name at most {TENANTS_MAX} tenants")
    if any(tenants):
        subject.details["tenant"] = ",".join(tenants)
    subject.tenants = tuple(name or DEFAULT_TENANT for name in tenants) or (DEFAULT_TENANT,)
    return subject


def _of_key(payload: bytes) -> Subject:
    key = parsed(_KeyRequest, payload).key
    return Subject(partition=key >> PARTITION_BITS, details=_key_detail(key))


def _of_job(payload: bytes) -> Subject:
    key = parsed(_KeyRequest, payload).key
    return Subject(job=key, partition=key >> PARTITION_BITS, details=_key_detail(key))


def _of_message(payload: bytes) -> Subject:
    request = parsed(PublishMessageRequest, payload)
    subject = Subject(request.name, correlation=request.correlationKey.encode())
    return _in_tenant(subject, request.tenantId)


def _of_worker(kind: Any, payload: bytes) -> Subject:
    request = parsed(kind, payload)
    subject = Subject(request.type, leaves_tenants_open=bool(request.tenantFilter))
    return _in_tenant(subject, *request.tenantIds)


def with_tenants(method: str, payload: bytes, granted: Sequence[str]) -> bytes:
    """Return a worker's request with fixed tenants: those that it names, or else ``granted``."""
    kind = ActivateJobsRequest if method == ACTIVATE else StreamActivatedJobsRequest
    request = parsed(kind, payload)
    request.tenantFilter = 0
    if not request.tenantIds:
        request.tenantIds.extend(granted)
    changed: bytes = request.SerializeToString()
    return changed


def _of_key_or_name(key: int, name: str, tenant: str) -> Subject:
    """Describe a request that names its process or decision by key or by name.

    If both are given, a broker may use only the key, so the name is withheld from the access rules,
    which it could otherwise mislead.
    """
    details = _key_detail(key)
    if tenant:
        details["tenant"] = tenant
    return Subject("" if key > 0 else name, 0, 0, None, details, (tenant or DEFAULT_TENANT,))


def _of_instance(payload: bytes) -> Subject:
    request = parsed(CreateProcessInstanceRequest, payload)
    return _of_key_or_name(request.processDefinitionKey, request.bpmnProcessId, request.tenantId)


def _of_result(payload: bytes) -> Subject:
    outer = parsed(_CreateWithResultRequest, payload)
    request = outer.request
    subject = _of_key_or_name(request.processDefinitionKey, request.bpmnProcessId, request.tenantId)
    subject.wait = max(0.0, outer.requestTimeout / 1000)
    return subject


def _of_decision(payload: bytes) -> Subject:
    request = parsed(_EvaluateRequest, payload)
    return _of_key_or_name(request.decisionKey, request.decisionId, request.tenantId)


def _of_conditional(payload: bytes) -> Subject:
    request = parsed(_ConditionalRequest, payload)
    return _of_key_or_name(request.processDefinitionKey, "", request.tenantId)


def _of_signal(payload: bytes) -> Subject:
    request = parsed(_SignalRequest, payload)
    return _in_tenant(Subject(request.signalName, partition=1), request.tenantId)


def _of_deletion(payload: bytes) -> Subject:
    request = parsed(_DeleteRequest, payload)
    subject = Subject(partition=1, details=_key_detail(request.resourceKey))
    if request.deleteHistory:
        subject.details["delete_history"] = True
    return subject


def _of_deployment(payload: bytes, *, has_tenant: bool = True) -> Subject:
    request = parsed(DeployResourceRequest, payload)
    subject = _in_tenant(Subject(partition=1), request.tenantId if has_tenant else "")
    subject.details["deployed"] = [resource.name for resource in request.resources[:NAMES_MAX]]
    subject.details["deployed_count"] = len(request.resources)
    return subject


def _of_process(payload: bytes) -> Subject:
    """Describe ``DeployProcess``, which is ``DeployResource`` without the field for a tenant."""
    return _of_deployment(payload, has_tenant=False)


def _of_nothing(_: bytes) -> Subject:
    return Subject()


_SUBJECTS: Final[dict[str, Callable[[bytes], Subject]]] = {
    "ActivateJobs": partial(_of_worker, ActivateJobsRequest),
    "AssignProcessInstanceBusinessId": _of_key,
    "BroadcastSignal": _of_signal,
    "CancelProcessInstance": _of_key,
    "CompleteJob": _of_job,
    "CreateProcessInstance": _of_instance,
    "CreateProcessInstanceWithResult": _of_result,
    "DeleteResource": _of_deletion,
    "DeployProcess": _of_process,
    "DeployResource": _of_deployment,
    "EvaluateConditional": _of_conditional,
    "EvaluateDecision": _of_decision,
    "FailJob": _of_job,
    "MigrateProcessInstance": _of_key,
    "ModifyProcessInstance": _of_key,
    "PublishMessage": _of_message,
    "ResolveIncident": _of_key,
    "SetVariables": _of_key,
    "StreamActivatedJobs": partial(_of_worker, StreamActivatedJobsRequest),
    "ThrowError": _of_job,
    "Topology": _of_nothing,
    "UpdateJobPriority": _of_job,
    "UpdateJobRetries": _of_job,
    "UpdateJobTimeout": _of_job,
}

_BY_METHOD: Final = {f"{SERVICE}/{name}": read for name, read in _SUBJECTS.items()}

CALLS: Final = frozenset(_SUBJECTS)
"""The names of all calls of the protocol."""


def _calls(*readers: Callable[[bytes], Subject]) -> frozenset[str]:
    return frozenset(name for name, read in _SUBJECTS.items() if read in readers)


WITHOUT_TENANT: Final = _calls(_of_key, _of_deletion, _of_nothing)
"""Zeebe methods whose requests name no tenant, so that a rule with ``tenants`` cannot allow them.
"""

WITHOUT_RESOURCE: Final = WITHOUT_TENANT | _calls(_of_conditional, _of_deployment, _of_process)
"""Zeebe methods whose requests name no resource, so that a rule with ``resources`` cannot allow
them.
"""

JOB_CALLS: Final = _calls(_of_job)
"""Calls that name a job by its key alone."""

ACTIVATE: Final = f"{SERVICE}/ActivateJobs"
STREAM: Final = f"{SERVICE}/StreamActivatedJobs"
FAIL: Final = f"{SERVICE}/FailJob"
TOPOLOGY: Final = f"{SERVICE}/Topology"

WORKER_CALLS: Final = frozenset((ACTIVATE, STREAM))
"""The methods that respond with a stream of jobs. All others are unary."""

JOB_ENDS: Final = frozenset(("CompleteJob", "FailJob", "ThrowError"))
"""The Zeebe methods that end a worker's hold on a job."""


def job_of(job: Any, asked_type: str, asked_tenants: Sequence[str]) -> tuple[str, str]:
    """Return an activated job's type and tenant. Gateways before 8.3 send no tenant."""
    only = asked_tenants[0] if len(asked_tenants) == 1 else ""
    return job.type or asked_type, job.tenantId or only


def undelivered(job: Any) -> bytes:
    """Return the ``FailJob`` that offers a job to other workers without using up a retry."""
    text = "the worker had gone before it got the job"
    request = FailJobRequest(jobKey=job.key, retries=job.retries, errorMessage=text)
    request.jobLeaseToken = job.jobLeaseToken  # Zeebe refuses to fail a leased job without this
    payload: bytes = request.SerializeToString()
    return payload


def subject_of(method: str, payload: bytes) -> Subject | None:
    """Parse a request into its `Subject`; `None` if the method is not one of Zeebe's.

    Raises `Rejected` with ``INVALID_ARGUMENT`` if the request is malformed.
    """
    read = _BY_METHOD.get(method)
    return read and read(payload)
