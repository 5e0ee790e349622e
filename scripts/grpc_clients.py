"""Build what calls a node over gRPC in tests: the guide's clients, those of Zeebe, and h2spec.

And what an edge's tests need: an identity provider, an LDAP directory, and what checks its audit
log, which are Go's own packages for signed logs.

Each gets a folder below the one given. Where its toolchain is not installed, the file "missing" in
it says so, and the tests that need it are skipped. A toolchain that fails is an error.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs/guide/grpc.md"
OWN = ROOT / "tests/interop/peers/grpc_clients"
EDGE = ROOT / "tests/interop/peers/edge_clients"
BUILD_SECONDS_MAX = 300
MODULE = "example.com/client"
GO_PLUGINS = (
    "google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12",
    "google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.0",
)
DIRECTORY_PACKAGES = ("slapd", "libodbc2", "libltdl7", "libwrap0")
H2SPEC = "github.com/summerwind/h2spec/cmd/h2spec@v2.2.1+incompatible"
GO_MOD = "golang.org/x/mod@v0.27.0"
ZBCTL = "github.com/camunda/zeebe/clients/go/v8/cmd/zbctl@v8.3.0"


def run(folder: Path, *command: str | Path) -> None:
    """Run one step; what it says is in the folder's log."""
    path = f"{folder}:{os.environ['PATH']}"
    with (folder / "build.log").open("a") as log:
        subprocess.run(
            [str(part) for part in command],
            cwd=folder,
            env={**os.environ, "PATH": path, "GOBIN": str(folder), "GOFLAGS": "-mod=mod"},
            stdout=log,
            stderr=log,
            check=True,
            timeout=BUILD_SECONDS_MAX,
        )


def shown(name: str) -> str:
    """A file that the guide shows."""
    block = re.compile(rf"^```\w+ {re.escape(name)}\n(.*?)^```$", re.MULTILINE | re.DOTALL)
    found = block.search(PAGE.read_text(encoding="utf-8"))
    assert found is not None, f"{PAGE.name} does not show {name}"
    return found[1]


def go(folder: Path) -> None:
    """Build the guide's client in Go."""
    (folder / "shop.proto").write_text(shown("shop.proto"))
    for plugin in GO_PLUGINS:
        run(folder, "go", "install", plugin)
    (folder / "main").mkdir()
    (folder / "main/client.go").write_text(shown("client.go"))
    options = [f"--{name}={value}" for name in ("go", "go-grpc") for value in (".",)]
    outputs = [option.replace("=", "_out=") for option in options]
    modules = [option.replace("=.", f"_opt=module={MODULE}") for option in options]
    run(folder, sys.executable, "-m", "grpc_tools.protoc", "-I.", *outputs, *modules, "shop.proto")
    run(folder, "go", "mod", "init", MODULE)
    run(folder, "go", "mod", "tidy")
    run(folder, "go", "build", "-o", "client", "./main")


def java(folder: Path) -> None:
    """Build the guide's client in Java."""
    for name, text in (
        ("src/main/java/Client.java", shown("Client.java")),
        ("src/main/proto/shop.proto", shown("shop.proto")),
    ):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    maven(folder)


def maven(folder: Path, *settings: str) -> None:
    """Compile what is there. The file "jars" says what it runs with."""
    goals = ("compile", "dependency:build-classpath", "-Dmdep.outputFile=jars")
    run(folder, "mvn", "-q", "-B", *goals, *settings)


def camunda_java(folder: Path) -> None:
    """Build the session of Zeebe's client in Java for the one that Camunda made of it."""
    session = folder / "Session.java"
    text = session.read_text().replace("io.camunda.zeebe.client", "io.camunda.client")
    session.write_text(text.replace("ZeebeClient", "CamundaClient"))
    maven(folder, "-Dclient=camunda-client-java", "-Dclient.version=8.8.14")


def javascript(folder: Path) -> None:
    """Build a client of the guide's server in JavaScript."""
    (folder / "shop.proto").write_text(shown("shop.proto"))
    npm(folder)


def npm(folder: Path) -> None:
    """Install what a program in JavaScript imports."""
    run(folder, "npm", "install", "--no-package-lock", "--ignore-scripts")


def python(folder: Path) -> None:
    """Install what a program in Python imports, in an environment of its own."""
    run(folder, sys.executable, "-m", "venv", ".venv")
    pip = (".venv/bin/python", "-m", "pip", "--disable-pip-version-check")
    run(folder, *pip, "install", "-r", "requirements.txt")


def zbctl(folder: Path) -> None:
    """Build Zeebe's program for the command line."""
    run(folder, "go", "install", ZBCTL)


def h2spec(folder: Path) -> None:
    """Build the conformance test of HTTP/2."""
    run(folder, "go", "install", H2SPEC)


def sumdb(folder: Path) -> None:
    """Build what checks an audit log."""
    run(folder, "go", "mod", "init", MODULE)
    run(folder, "go", "get", GO_MOD)
    run(folder, "go", "build", "-o", "sumdb", ".")


def directory(folder: Path) -> None:
    """Unpack OpenLDAP's server from Debian's packages, which needs no rights."""
    # With package lists of its own: the machine's may be absent or outdated.
    lists = folder / "lists"
    (lists / "partial").mkdir(parents=True)
    apt = ("apt-get", "-o", f"Dir::State::Lists={lists}", "-o", f"Dir::Cache={lists}")
    run(folder, *apt, "update")
    run(folder, *apt, "download", *DIRECTORY_PACKAGES)
    shutil.rmtree(lists)
    for package in folder.glob("*.deb"):
        run(folder, "dpkg-deb", "--extract", package, folder)


BUILDERS: dict[str, tuple[str, Callable[[Path], None], tuple[Path, ...]]] = {
    "go": ("go", go, (PAGE,)),
    "java": ("mvn", java, (PAGE, OWN)),
    "javascript": ("npm", javascript, (PAGE, OWN)),
    "h2spec": ("go", h2spec, ()),
    "sumdb": ("go", sumdb, (EDGE / "sumdb",)),
    "pyzeebe": (sys.executable, python, (EDGE / "pyzeebe",)),
    "zeebe-java": ("mvn", maven, (EDGE / "java",)),
    "camunda-java": ("mvn", camunda_java, (EDGE / "java",)),
    "camunda-node": ("npm", npm, (EDGE / "node",)),
    "zbctl": ("go", zbctl, (EDGE / "zbctl",)),
    "idp": ("npm", npm, (EDGE / "idp",)),
    "slapd": ("apt-get", directory, ()),
}
"""For each the tool that it needs, what builds it, and its sources; folders are copied."""

FOR_TABLE = ("zeebe-java", "camunda-java", "camunda-node", "zbctl")
"""Those that only `make edge` runs: they take minutes to build."""


def build(out: Path, name: str) -> None:
    """Build one of them unless it is there and as new as its sources."""
    tool, builder, sources = BUILDERS[name]
    folder, built = out / name, out / name / ".built"
    files = [Path(__file__), *sources, *(file for source in sources for file in source.rglob("*"))]
    if built.exists() and all(f.stat().st_mtime <= built.stat().st_mtime for f in files):
        return
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for source in filter(Path.is_dir, sources):
        shutil.copytree(source, folder, dirs_exist_ok=True)
    if shutil.which(tool) is None:
        (folder / "missing").write_text(f"{tool} is not installed")
        print(f"tests with {name} will be skipped: {tool} is not installed", file=sys.stderr)
        return
    print(f"Building {name} for the tests", file=sys.stderr)
    try:
        builder(folder)
    except (subprocess.SubprocessError, OSError) as error:
        log = folder / "build.log"
        output = log.read_text(errors="replace") if log.exists() else ""
        sys.exit(f"{output}{tool} could not build {name}: {error}")
    built.touch()


if __name__ == "__main__":
    with_all = "--all" in sys.argv
    for client in BUILDERS:
        if with_all or client not in FOR_TABLE:
            build(Path(sys.argv[1]).absolute(), client)
