"""A compiled handler has no Python frame, and its errors still reach its caller."""

import importlib
import subprocess
import sysconfig
from functools import wraps
from itertools import product

import grpc
import pytest
from opentelemetry.sdk.trace import TracerProvider

import ztransport as zt
from tests.support.backends import every_backend, pair
from tests.support.blocking import connected
from tests.support.servicers import offering, unary
from ztransport import tracing

pytestmark = pytest.mark.slow

SOURCE = r"""
#include <Python.h>
static PyObject *reject(PyObject *self, PyObject *arguments) {
    PyObject *zt = PyImport_ImportModule("ztransport");
    PyObject *error = zt ? PyObject_CallMethod(zt, "Rejected", "is", 5, "no such order") : NULL;
    if (error) PyErr_SetObject((PyObject *)Py_TYPE(error), error);
    Py_XDECREF(error);
    Py_XDECREF(zt);
    return NULL;
}
static PyMethodDef methods[] = {{"reject", reject, METH_VARARGS, NULL}, {NULL}};
static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, "compiled", NULL, -1, methods};
PyMODINIT_FUNC PyInit_compiled(void) { return PyModule_Create(&module); }
"""


@pytest.fixture(scope="module")
def reject(tmp_path_factory):
    """A C function that takes any arguments, and raises a `Rejected` that it has created."""
    folder = tmp_path_factory.mktemp("compiled")
    (folder / "compiled.c").write_text(SOURCE)
    include = f"-I{sysconfig.get_paths()['include']}"
    command = ["cc", "-shared", "-fPIC", include, "compiled.c", "-o", "compiled.so"]
    subprocess.run(command, cwd=folder, check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        return importlib.import_module("compiled").reject


@pytest.fixture(params=[False, True], ids=["untraced", "traced"])
def maybe_traced(request):
    if request.param:
        tracing.instrument(TracerProvider())
    yield
    tracing.uninstrument()


class Coroutine:
    """Rejects when it is awaited, as the coroutine of a compiled ``async def`` does."""

    def __init__(self, reject):
        self.steps = iter(reject, None)

    def __await__(self):
        return self.steps


async def _async_function(*_):
    pass


class AsyncFunction:
    """Stands for a compiled ``async def``, which `inspect` recognises by these attributes."""

    __name__, __code__ = "compiled", _async_function.__code__
    __defaults__ = __kwdefaults__ = None

    def __init__(self, reject):
        self.__annotations__, self._reject = {}, reject

    def __call__(self, *_):
        return Coroutine(self._reject)


def handler_of(kind, reject):
    def returning(_):
        return Coroutine(reject)

    return {
        "def": reject,
        "async def": AsyncFunction(reject),
        "awaitable": returning,
        "decorated": wraps(_async_function)(lambda _: Coroutine(reject)),
    }[kind]


@every_backend
@pytest.mark.usefixtures("maybe_traced")
@pytest.mark.parametrize("kind", ["def", "async def", "awaitable", "decorated"])
async def test_a_rejection_reaches_the_caller_of_a_request_or_stream(backend, kind, reject, caplog):
    async with pair(backend) as (server, peer):
        server.handle("get", handler_of(kind, reject))
        server.handle_stream("get", handler_of(kind, reject))
        with pytest.raises(zt.Rejected, match="code 5: no such order"):
            await peer.request("get", b"")
        async with peer.open_stream("get") as stream:
            with pytest.raises(zt.Rejected, match="code 5: no such order"):
                await anext(stream)
    assert "failed" not in caplog.text


@pytest.mark.usefixtures("maybe_traced")
def test_a_blocking_handlers_rejection_reaches_its_caller(reject):
    with connected() as (node, peer):
        node.handle("get", reject)
        node.handle_stream("get", reject)
        with pytest.raises(zt.Rejected, match="no such order"):
            peer.request("get", b"")
        with peer.open_stream("get") as stream, pytest.raises(zt.Rejected, match="no such order"):
            next(stream)


@pytest.mark.usefixtures("maybe_traced")
@pytest.mark.parametrize(
    ("server", "place"),
    [
        *product(["server", "trio", "sync_server"], ["method", "generator", "deserializer"]),
        *product(["server", "trio"], ["async", "async stream"]),
    ],
)
def test_a_servicers_rejection_is_its_status(server, place, reject):
    method = {
        "method": grpc.unary_unary_rpc_method_handler(reject),
        "generator": grpc.unary_stream_rpc_method_handler(lambda *_: iter(reject, None)),
        "deserializer": grpc.unary_unary_rpc_method_handler(print, request_deserializer=reject),
        "async": grpc.unary_unary_rpc_method_handler(AsyncFunction(reject)),
        "async stream": grpc.stream_unary_rpc_method_handler(AsyncFunction(reject)),
    }[place]
    with offering(server, method) as channel:
        call = unary(channel, b"")
        assert (call.code(), call.details()) == (grpc.StatusCode.NOT_FOUND, "no such order")
