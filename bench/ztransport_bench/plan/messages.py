"""Parses gRPC method names, and encodes JSON payloads as protobuf requests."""

from __future__ import annotations

import difflib
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import ztransport as zt
from ztransport._formats import files as formats
from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan.payloads import Bodies

__all__ = ["encoded", "method"]

METHOD = re.compile(r"/?([\w.-]+)[/.]([\w-]+)", re.ASCII)
SET_BYTES_MAX = 64 << 20
REMEDY = "make it with protoc --include_imports --descriptor_set_out=FILE"
CAUSE_CHARACTERS_MAX = 300


def method(given: str) -> str:
    """Normalise a method to package.Service/Method, allowing a dot for the slash, or raise."""
    if (found := METHOD.fullmatch(given.strip())) is None:
        raise BenchError(f"--method {given}: write package.Service/Method")
    return "/".join(found.groups())


def encoded(
    payload: bytes | Bodies | None, descriptor_set: Path, name: str, source: str
) -> bytes | Bodies:
    """Encode JSON payloads as the request type of the method `name`. Raises BenchError.

    Bodies that a function generates are left unchanged. `source` names the payload in errors.
    """
    from google.protobuf import message_factory

    kind = message_factory.GetMessageClass(_request_of(descriptor_set, name))
    if not isinstance(payload, Bodies):
        return _message(kind, b"{}" if payload is None else payload, source)
    files = (
        _message(kind, one, f"file {number} of {source}")
        for number, one in enumerate(payload.files, 1)
    )
    return replace(payload, files=tuple(files))


def _message(kind: Any, text: bytes, source: str) -> bytes:
    from google.protobuf import json_format

    descriptor = kind.DESCRIPTOR
    try:
        text = formats.without_mark(text)
        if not text.lstrip().startswith(b"{") and descriptor.file.package != "google.protobuf":
            raise json_format.ParseError("it is not a JSON object")
        message = json_format.Parse(text, kind(), descriptor_pool=descriptor.file.pool)
        if not message.IsInitialized():
            raise ValueError(f"it lacks {message.FindInitializationErrors()[0]}")  # noqa: TRY301
    except (json_format.Error, ValueError, TypeError, RecursionError) as error:
        cause = " ".join(str(error).split())[:CAUSE_CHARACTERS_MAX].rstrip(".")
        raise BenchError(f"{source} does not fit {descriptor.full_name}: {cause}") from None
    return bytes(message.SerializeToString(deterministic=True))


def _request_of(path: Path, name: str) -> Any:
    """The descriptor of a unary method's request."""
    methods = _methods(path)
    if name not in methods:
        close = difflib.get_close_matches(name, methods, 3, 0)
        hint = f"did you mean {' or '.join(close)}?" if close else "it describes no service"
        raise BenchError(f"{path} has no method {name}: {hint}")
    if methods[name].client_streaming or methods[name].server_streaming:
        raise BenchError(f"{name} is a streaming method: name a unary one")
    return methods[name].input_type


def _methods(path: Path) -> dict[str, Any]:
    from google.protobuf import descriptor_pb2, descriptor_pool, message

    pool = descriptor_pool.DescriptorPool()
    try:
        content = formats.read_bytes(path, REMEDY, SET_BYTES_MAX)
        files = descriptor_pb2.FileDescriptorSet.FromString(content).file
        described = [pool.AddSerializedFile(one.SerializeToString()) for one in files]
    except zt.ConfigurationError as error:
        raise BenchError(str(error)) from None
    except message.DecodeError:
        raise BenchError(f"{path} is not a descriptor set: {REMEDY}") from None
    except TypeError as error:  # how protobuf reports a missing import
        raise BenchError(
            f"{path} is incomplete ({' '.join(str(error).split())}): {REMEDY}"
        ) from None
    return {
        f"{service.full_name}/{one.name}": one
        for file in described
        for service in file.services_by_name.values()
        for one in service.methods
    }
