"""The public API's types work at run time and in type checkers."""

import array
import inspect
import pickle
import re
import subprocess
import sys
import traceback
import typing
from pathlib import Path

import pytest

import ztransport as zt
import ztransport.sync
from tests.support import public_api, tree
from tests.support.pages import BLOCK

ERRORS = [
    thing
    for thing in map(vars(zt).get, zt.__all__)
    if inspect.isclass(thing) and issubclass(thing, BaseException)
]


@pytest.mark.slow
@pytest.mark.parametrize("module", public_api.MODULES)
def test_the_annotations_of_everything_public_resolve(module):
    unresolved = []
    for name, thing in public_api.annotated(module):
        try:
            typing.get_type_hints(thing)
        except (AttributeError, NameError, TypeError) as error:
            unresolved.append(f"{name}: {error}")
    assert not unresolved, "\n".join(unresolved)


def test_the_walk_reaches_functions_methods_properties_and_inherited_members():
    assert {
        "ztransport.open_node",
        "ztransport.Node.reload_tls",
        "ztransport.Peer.__aenter__",
        "ztransport.Peer.tls",
        "ztransport.TLSConfig",
    } <= dict(public_api.annotated("ztransport")).keys()


def test_annotations_resolve_to_the_exported_aliases():
    hints = typing.get_type_hints(zt.Peer.request)
    assert (hints["payload"], hints["metadata"]) == (zt.Payload, zt.Metadata | None)


@pytest.mark.parametrize("api", [zt, ztransport.sync])
def test_a_handler_takes_the_message_of_its_own_api(api):
    assert {"Handler", "Metadata", "Payload"} <= set(api.__all__)
    assert typing.get_args(api.Handler)[0] == [api.Message]


def test_every_buffer_is_an_instance_of_payload_and_text_is_not():
    buffers = [b"", bytearray(1), memoryview(b""), array.array("d")]
    assert all(isinstance(buffer, zt.Payload) for buffer in buffers)
    assert not isinstance("text", zt.Payload)


@pytest.mark.slow
def test_a_pydantic_model_embeds_the_settings():
    import pydantic

    class Settings(pydantic.BaseModel):
        tls: zt.TLSConfig
        limits: zt.Limits = zt.Limits()
        membership: zt.ClusterSettings | None = None

    text = '{"tls": {"trust": ["ca.pem"]}, "limits": {"message_bytes_max": 16777216}}'
    settings = Settings.model_validate_json(text)
    assert settings.tls == zt.TLSConfig(trust=("ca.pem",))
    assert settings.limits == zt.Limits(message_bytes_max=16 << 20)
    assert Settings(tls=settings.tls).tls is settings.tls
    with pytest.raises(pydantic.ValidationError, match="client_auth"):
        Settings(tls={"client_auth": "sometimes"})


PROGRAM = """
import hashlib
from pathlib import Path

import grpc
import numpy

import ztransport as zt
import ztransport.grpc
import ztransport.sync
from ztransport.edge import Rule
from ztransport.edge.authentication import Proxy
from ztransport.edge.tokens import Tokens

names: list[str] = ["a"]
paths: list[Path] = [Path("ca.pem")]
zt.TLSConfig(trust=["ca.pem"])
zt.TLSConfig(
    trust=paths, crl_paths=paths, allowed_identities=names, cipher_suites=names, groups=names
)
Rule(callers=names, calls=names)
Proxy(peers=names, identity_header="x-identity")
Tokens("https://idp", names, algorithms=names, types=names, names=names)
Tokens("https://idp", names, groups=names, roles=names, scopes=names)
zt.gossip.Want([1])
zt.gossip.Summaries([])
zt.TLSConfig(trust=[1])  # type: ignore[list-item]


def echo(message: zt.Message) -> zt.Payload:
    return message.payload


async def call(node: zt.Node, stream: zt.Stream, blocking: ztransport.sync.Stream) -> None:
    handler: zt.Handler = echo
    metadata: zt.Metadata = {"name": b"value"}
    node.handle("echo", handler)
    await stream.peer.request("echo", bytearray(1), metadata=metadata)
    await stream.peer.request("echo", "text")  # type: ignore[arg-type]
    chunks, buffers = [b"a"], [bytearray(1)]
    stream.send_many_nowait(buffers)
    blocking.send_many_nowait(chunks)
    blocking.send_many_nowait([b"a", bytearray(1)])


def add_to_server(server: grpc.Server | grpc.aio.Server) -> None:
    '''Has the signature that mypy-protobuf generates.'''


async def serve(node: zt.Node, peer: zt.Peer, payload: zt.Payload) -> None:
    add_to_server(ztransport.grpc.server())
    add_to_server(ztransport.grpc.mount(node))
    node.handle("zeros", lambda message: numpy.zeros(3))
    await peer.request("sum", numpy.zeros(3))
    await peer.send("a", payload, metadata={"sum": hashlib.sha256(payload).digest()})
"""

# Following the imports of the guide's frameworks would take most of the time.
MYPY_SETTINGS = """
[mypy]
strict = True
follow_imports = skip
ignore_missing_imports = True

[mypy-ztransport.*,trio.*,numpy.*,grpc.*]
follow_imports = silent

[mypy-guide.*]
disallow_subclassing_any = False
disable_error_code = no-untyped-def, no-untyped-call, untyped-decorator,
    no-any-return, var-annotated
"""


def write_programs_of_the_guide(folder):
    """Write each page's programs into a package of its own, because pages reuse file names."""
    for page in [tree.ROOT / "README.md", *tree.ROOT.glob("docs/guide/*.md")]:
        blocks = BLOCK.findall(page.read_text(encoding="utf-8"))
        ours = [(name, text) for _, name, text in blocks if "ztransport" in text]
        programs = {name.removesuffix(".py"): text for name, text in ours if name.endswith(".py")}
        package = page.stem.replace("-", "_")
        for name, text in programs.items():
            own = rf"(?m)^from ({'|'.join(map(re.escape, programs))}) import"
            file = folder / package / f"{name.replace('.', '_')}.py"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(re.sub(own, rf"from guide.{package}.\1 import", text))


@pytest.mark.slow
def test_mypy_accepts_the_guides_programs_and_refuses_wrong_items(tmp_path: Path):
    """In strict mode, an ignored error that does not occur is an error."""
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "mypy.ini").write_text(MYPY_SETTINGS)
    write_programs_of_the_guide(tmp_path / "guide")
    assert (tmp_path / "guide/grpc").is_dir()
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--explicit-package-bases",
        "--cache-dir=/dev/null",
        ".",
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("kind", ERRORS, ids=lambda kind: kind.__name__)
def test_tracebacks_and_pickles_name_an_exception_as_it_is_imported(kind):
    error = kind(404, "text") if kind is zt.Rejected else kind("text")
    assert traceback.format_exception_only(error)[0].startswith(f"ztransport.{kind.__name__}: ")
    assert b"_errors" not in pickle.dumps(error)
