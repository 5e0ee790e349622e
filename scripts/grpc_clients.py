"""Build the third-party programs that the gRPC and edge tests run.

These are clients of the guide's server, Zeebe's clients, h2spec, upstream servers, identity
providers, an LDAP directory, Traefik, and a verifier of the audit log that uses Go's packages.

Each gets a subfolder of the folder given. If its toolchain is not installed, a file "missing" there
gives the reason, and its tests are skipped. A toolchain that fails is an error.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs/guide/grpc.md"
OWN = ROOT / "tests/interop/peers/grpc_clients"
EDGE = ROOT / "tests/interop/peers/edge_clients"
BUILD_SECONDS_MAX = 900
MODULE = "example.com/client"
GO_PLUGINS = (
    "google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12",
    "google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.0",
)
DIRECTORY_PACKAGES = ("slapd",)
ETCD_PACKAGES = ("etcd-server", "etcd-client")
H2LOAD_PACKAGES = ("nghttp2-client",)
GATEWAY_PROTOCOL = "io.camunda:zeebe-gateway-protocol-impl:8.9.0"  # Apache-2.0
KEYCLOAK = "org.keycloak:keycloak-quarkus-dist:26.7.3:zip"
GRPC_GO = "google.golang.org/grpc@v1.86.0"
H2SPEC = "github.com/summerwind/h2spec/cmd/h2spec@v2.2.1+incompatible"
GRPCURL = "github.com/fullstorydev/grpcurl/cmd/grpcurl@v1.9.3"
TRAEFIK = "traefik=3.7"
GO_MOD = "golang.org/x/mod@v0.27.0"
ZBCTL = "github.com/camunda/zeebe/clients/go/v8/cmd/zbctl@v8.3.0"
# No test times these programs, so Go need not optimise them, nor Java the short-lived Maven.
QUICK_BUILDS = {
    "GOFLAGS": "-mod=mod '-gcflags=all=-N -l -dwarf=false' -ldflags=-w",
    "MAVEN_OPTS": f"-XX:TieredStopAtLevel=1 {os.environ.get('MAVEN_OPTS', '')}",
}


def run(folder: Path, *command: str | Path) -> None:
    """Run one build command, appending its output to the folder's build.log."""
    path = f"{folder}:{os.environ['PATH']}"
    with (folder / "build.log").open("a") as log:
        subprocess.run(
            [str(part) for part in command],
            cwd=folder,
            env={**os.environ, "PATH": path, "GOBIN": str(folder), **QUICK_BUILDS},
            stdout=log,
            stderr=log,
            check=True,
            timeout=BUILD_SECONDS_MAX,
        )


def shown(name: str) -> str:
    """Return the contents of the named code block in the gRPC guide."""
    block = re.compile(rf"^```\w+ {re.escape(name)}\n(.*?)^```$", re.MULTILINE | re.DOTALL)
    found = block.search(PAGE.read_text(encoding="utf-8"))
    assert found is not None, f"{PAGE.name} does not show {name}"
    return found[1]


def go(folder: Path) -> None:
    """Build a client of the guide's server in Go."""
    (folder / "shop.proto").write_text(shown("shop.proto"))
    for plugin in GO_PLUGINS:
        run(folder, "go", "install", plugin)
    options = [f"--{name}={value}" for name in ("go", "go-grpc") for value in (".",)]
    outputs = [option.replace("=", "_out=") for option in options]
    modules = [option.replace("=.", f"_opt=module={MODULE}") for option in options]
    run(folder, sys.executable, "-m", "grpc_tools.protoc", "-I.", *outputs, *modules, "shop.proto")
    run(folder, "go", "mod", "init", MODULE)
    run(folder, "go", "mod", "tidy")
    run(folder, "go", "build", "-o", "client", "./main")


def java(folder: Path) -> None:
    """Build a client of the guide's server in Java."""
    (folder / "src/main/proto").mkdir()
    (folder / "src/main/proto/shop.proto").write_text(shown("shop.proto"))
    maven(folder)


def maven(folder: Path, *settings: str) -> None:
    """Compile a Maven project, and write its class path to the file "jars"."""
    goals = ("compile", "dependency:build-classpath", "-Dmdep.outputFile=jars")
    run(folder, "mvn", "-q", "-B", *goals, *settings)


def camunda_java(folder: Path) -> None:
    """Build the Java test session against Camunda's client, the successor of Zeebe's."""
    session = folder / "Session.java"
    text = session.read_text().replace("io.camunda.zeebe.client", "io.camunda.client")
    session.write_text(text.replace("ZeebeClient", "CamundaClient"))
    maven(folder, "-Dclient=camunda-client-java", "-Dclient.version=8.8.14")


def javascript(folder: Path) -> None:
    """Build a client of the guide's server in JavaScript."""
    (folder / "shop.proto").write_text(shown("shop.proto"))
    npm(folder)


def npm(folder: Path) -> None:
    """Install a JavaScript program's dependencies, without running their scripts."""
    run(folder, "npm", "install", "--no-package-lock", "--ignore-scripts")


def python(folder: Path) -> None:
    """Install a Python program's requirements into a virtual environment of its own."""
    run(folder, sys.executable, "-m", "venv", ".venv")
    pip = (".venv/bin/python", "-m", "pip", "--disable-pip-version-check")
    run(folder, *pip, "install", "-r", "requirements.txt")


def zbctl(folder: Path) -> None:
    """Build zbctl, Zeebe's command-line client."""
    run(folder, "go", "install", ZBCTL)


def h2spec(folder: Path) -> None:
    """Build the conformance test of HTTP/2."""
    run(folder, "go", "install", H2SPEC)


def grpcurl(folder: Path) -> None:
    """Build grpcurl, a command-line gRPC client."""
    run(folder, "go", "install", GRPCURL)


def sumdb(folder: Path) -> None:
    """Build the Go program that verifies an audit log."""
    run(folder, "go", "mod", "init", MODULE)
    run(folder, "go", "get", GO_MOD)
    run(folder, "go", "build", "-o", "sumdb", ".")


def grpc_go_interop(folder: Path) -> None:
    """Build the client and the server of grpc-go's interoperability tests."""
    run(folder, "go", "mod", "init", MODULE)
    run(folder, "go", "get", GRPC_GO)
    run(folder, "go", "build", "-o", "client", "google.golang.org/grpc/interop/client")
    run(folder, "go", "build", "-o", "server", ".")


def artifact(folder: Path, coordinates: str) -> Path:
    """Fetch one file from Maven Central."""
    into = folder / "download"
    run(
        folder,
        "mvn",
        "-q",
        "-B",
        "dependency:copy",
        f"-Dartifact={coordinates}",
        f"-DoutputDirectory={into}",
    )
    (file,) = into.iterdir()
    return file


def gateway(folder: Path) -> None:
    """Generate the classes of a grpcio server from Zeebe's gateway.proto."""
    with zipfile.ZipFile(artifact(folder, GATEWAY_PROTOCOL)) as jar:
        jar.extract("gateway.proto", folder)
    outputs = ("--python_out=.", "--grpc_python_out=.")
    run(folder, sys.executable, "-m", "grpc_tools.protoc", "-I.", *outputs, "gateway.proto")


def keycloak(folder: Path) -> None:
    """Unpack Keycloak into the folder "home", and prepare it for a quick start."""
    with zipfile.ZipFile(artifact(folder, KEYCLOAK)) as archive:
        archive.extractall(folder)
    shutil.rmtree(folder / "download")
    next(folder.glob("keycloak-*")).rename(folder / "home")
    run(folder, "sh", "home/bin/kc.sh", "build", "--db=dev-file")


def debian(packages: tuple[str, ...], folder: Path) -> None:
    """Download and unpack Debian packages, without needing root."""
    run(folder, ROOT / "scripts/unpack_debian.sh", folder, *packages)


def traefik(folder: Path) -> None:
    """Install conda-forge's Traefik, which Debian lacks."""
    run(folder, "micromamba", "create", "--yes", "-c", "conda-forge", "-p", folder / "env", TRAEFIK)


BUILDERS: dict[str, tuple[str, Callable[[Path], None], tuple[Path, ...]]] = {
    "go": ("go", go, (PAGE, OWN)),
    "java": ("mvn", java, (PAGE, OWN)),
    "javascript": ("npm", javascript, (PAGE, OWN)),
    "h2spec": ("go", h2spec, ()),
    "grpcurl": ("go", grpcurl, ()),
    "sumdb": ("go", sumdb, (EDGE / "sumdb",)),
    "pyzeebe": (sys.executable, python, (EDGE / "pyzeebe",)),
    "zeebe-java": ("mvn", maven, (EDGE / "java",)),
    "camunda-java": ("mvn", camunda_java, (EDGE / "java",)),
    "camunda-node": ("npm", npm, (EDGE / "node",)),
    "zbctl": ("go", zbctl, (EDGE / "zbctl",)),
    "idp": ("npm", npm, (EDGE / "idp",)),
    "slapd": ("apt-get", partial(debian, DIRECTORY_PACKAGES), ()),
    "etcd": ("apt-get", partial(debian, ETCD_PACKAGES), ()),
    "h2load": ("apt-get", partial(debian, H2LOAD_PACKAGES), ()),
    "traefik": ("micromamba", traefik, ()),
    "gateway": ("mvn", gateway, ()),
    "keycloak": ("mvn", keycloak, ()),
    "grpc-java": ("mvn", maven, (EDGE / "java_upstream",)),
    "grpc-go-interop": ("go", grpc_go_interop, (EDGE / "grpc_go",)),
}
"""By program: the tool that it needs, its build function, and its sources. Folders are copied."""

FOR_TABLE = ("zeebe-java", "camunda-java", "camunda-node", "zbctl", "keycloak")
"""The programs that only `make stress` needs. They take minutes, so only `--all` builds them."""


def build(out: Path, name: str) -> None:
    """Build one program of `BUILDERS`, unless its build is newer than its sources."""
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
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--all", action="store_true", help="add those that only long tests need")
    options = parser.parse_args()
    for client in BUILDERS:
        if options.all or client not in FOR_TABLE:
            build(options.folder.absolute(), client)
