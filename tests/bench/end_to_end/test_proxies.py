"""Proxies: discovery, equal TLS configuration, start, relaying and clean-up."""

from __future__ import annotations

import json
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.addresses import free_port
from ztransport_bench import proxies
from ztransport_bench.host import tls_settings
from ztransport_bench.host.processes import BenchError
from ztransport_bench.plan import variants
from ztransport_bench.proxies import KINDS, Leg, Ports, Proxy, Tool, model
from ztransport_bench.testbed.session import Session

TOOLS, MISSING = proxies.found()
HERE = [
    pytest.param(
        name, marks=pytest.mark.skipif(name in MISSING, reason=MISSING.get(name, "it is here"))
    )
    for name in KINDS
]
MESHES = [parameter for parameter in HERE if "mtls" in KINDS[str(parameter.values[0])].shapes]
FAKE = "#!/bin/sh\nprintf %s '{output}' >&2\n"
NGINX = "nginx version: nginx/1.28.0\nbuilt with OpenSSL 3.5.0\n --with-stream_ssl_module"
HAPROXY = """\
HAProxy version 2.8.25-5cf5d0683 2026/06/01 - https://haproxy.org/
  CFLAGS  = -O2
Running on OpenSSL version : OpenSSL 3.0.15 3 Sep 2024
"""
STUNNEL = "stunnel 5.68 on x86_64\nRunning  with OpenSSL 3.0.19\nThreading:PTHREAD\n"
ENVOY = "envoy  version: 9e55/1.40.0/Clean/RELEASE/BoringSSL\n"


@pytest.fixture
def files(tmp_path: Path) -> tls_settings.Files:
    return tls_settings.issue(tmp_path)


@pytest.fixture
def fake_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str, str], Path]:
    """Return a function that puts a fake program, with given version output, on an empty PATH."""

    def put(name: str, output: str) -> Path:
        program = tmp_path / name
        program.write_text(FAKE.format(output=output))
        program.chmod(0o755)
        return program

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(model, "SYSTEM_FOLDERS", (str(tmp_path / "sbin"),))
    monkeypatch.setattr(model, "UNPACKED", tmp_path / "unpacked")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "elsewhere" / "python"))
    monkeypatch.setattr("importlib.util.find_spec", lambda _: None)
    return put


@pytest.mark.parametrize(
    ("name", "output", "reason"),
    [
        ("nginx", "nginx/1.20.1 --with-stream_ssl_module", "older than 1.21.4"),
        ("nginx", "nginx/1.28.0 --with-http_ssl_module", "no TLS for streams"),
        ("nginx", f"{NGINX} --with-stream=dynamic --modules-path=/nowhere", "lacks the stream"),
        ("nginx", "", "older than"),
        ("haproxy", "HAProxy version 2.2.9 2021", "older than 2.4"),
        ("haproxy", "HAProxy version 2.8.1 2023", "built without TLS"),
        ("envoy", "what?", "does not run"),
        ("stunnel", "stunnel 4.56", "older than 5"),
    ],
)
def test_an_unusable_proxy_build_is_rejected_in_one_line_with_the_remedy(
    name: str, output: str, reason: str, fake_program: Callable[[str, str], Path]
) -> None:
    fake_program(name, output)
    with pytest.raises(BenchError, match=rf"^[^\n]*{reason}[^\n]*install[^\n]*$"):
        KINDS[name].find()


@pytest.mark.parametrize(
    ("name", "output", "version", "library"),
    [
        ("nginx", NGINX, "nginx/1.28.0", "OpenSSL 3.5.0"),
        ("haproxy", HAPROXY, "haproxy/2.8.25-5cf5d0683", "OpenSSL 3.0.15 3 Sep 2024"),
        ("envoy", ENVOY, "envoy/1.40.0", "BoringSSL"),
        ("stunnel", STUNNEL, "stunnel/5.68", "OpenSSL 3.0.19"),
    ],
)
def test_a_proxy_on_the_path_is_found_and_described_without_its_location(
    name: str, output: str, version: str, library: str, fake_program: Callable[[str, str], Path]
) -> None:
    program = fake_program(name, output)
    tool = KINDS[name].find()
    assert (tool.path, tool.version, tool.tls_library) == (str(program), version, library)
    assert str(program) not in json.dumps(tool.described())


def test_a_pypi_launcher_script_does_not_shadow_the_systems_proxy(
    fake_program: Callable[[str, str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, own = fake_program("envoy", ENVOY), tmp_path / "own"
    own.mkdir()
    script = own / "envoy"
    script.write_text(program.read_text().replace("1.40.0", "1.0.0"))
    script.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(own / "python"))
    monkeypatch.setenv("PATH", f"{own}:{tmp_path}")
    assert KINDS["envoy"].find().path == str(program)
    program.unlink()
    repack = KINDS["envoy"].find()
    assert (repack.path, repack.described()["version"]) == (
        str(script),
        "envoy/1.0.0 (PyPI repack)",
    )


def test_a_broken_proxy_does_not_shadow_a_working_one_later_on_the_path(
    fake_program: Callable[[str, str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, first = fake_program("envoy", ENVOY), tmp_path / "first"
    first.mkdir()
    (first / "envoy").write_text("#!/bin/false")
    (first / "envoy").chmod(0o755)
    monkeypatch.setenv("PATH", f"{first}:{tmp_path}")
    assert KINDS["envoy"].find().path == str(program)


def test_missing_proxies_are_reported_with_the_remedy(
    fake_program: Callable[[str, str], Path],
) -> None:
    fake_program("other", "")
    tools, missing = proxies.found()
    assert set(tools) == {"relay"}
    assert all("on PATH" in reason and "install" in reason for reason in missing.values())
    assert set(missing) == set(KINDS) - {"relay"}


@pytest.mark.parametrize("name", KINDS)
def test_every_tls_listener_is_configured_with_the_common_suite_group_and_certificate(
    name: str, files: tls_settings.Files
) -> None:
    kind, tool = KINDS[name], Tool("x", "1", "", "")
    secured = "".join(kind.configure(tool, [Leg(1, 2, accepts_tls=True)], files).values())
    assert files.chain_path in secured or files.bundle_path in secured
    assert tls_settings.GROUP in secured
    if name != "envoy":  # Envoy cannot set the TLS 1.3 suite; a run checks it on the wire.
        assert tls_settings.CIPHER_SUITE in secured
    if kind.answers_alpn and name != "relay":
        assert tls_settings.ALPN in secured
    if "plain" in kind.shapes:
        clear = "".join(kind.configure(tool, [Leg(1, 2)], files).values())
        assert tls_settings.GROUP not in clear
        assert tls_settings.ALPN not in clear


@pytest.mark.parametrize("name", HERE)
@pytest.mark.slow
def test_a_proxy_relays_bytes_and_leaves_no_process_or_folder_behind(
    name: str, files: tls_settings.Files
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as upstream:
        kind = KINDS[name]
        port = upstream.getsockname()[1]
        leg = Leg(free_port(), port, accepts_tls="plain" not in kind.shapes)
        with Proxy(kind, TOOLS[name], [leg], files) as proxy:
            pids, folder = proxy.program.pids, proxy.folder
            assert len(pids) >= kind.processes_min
            assert folder.is_dir()
            if not leg.accepts_tls:
                with socket.create_connection(("127.0.0.1", leg.port)) as client:
                    client.sendall(b"through")
                    assert relayed(upstream) == b"through"
    assert not any(Path(f"/proc/{pid}").exists() for pid in pids)
    assert not folder.exists()


def relayed(upstream: socket.socket) -> bytes:
    """Return the first bytes that reach the upstream.

    Connections that send nothing only check that the proxy has started, and are skipped.
    """
    while True:
        with upstream.accept()[0] as accepted:
            if data := accepted.recv(64):
                return data


@pytest.mark.parametrize("name", HERE)
@pytest.mark.slow
def test_a_proxy_without_its_certificates_fails_to_start_with_a_one_line_error(
    name: str, files: tls_settings.Files
) -> None:
    kind = KINDS[name]
    for path in (files.chain_path, files.key_path, files.bundle_path):
        Path(path).unlink()
    leg = Leg(free_port(), 1, accepts_tls=True)
    with (
        pytest.raises(BenchError, match=rf"^{name} did not start: [^\n]+$"),
        Proxy(kind, TOOLS[name], [leg], files),
    ):
        pass


def take(ports: Ports) -> int:
    with ports._probe_new_port() as probe:
        return probe.getsockname()[1]


def test_a_port_in_use_gives_a_one_line_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(BenchError, match=f"^port {port}: Address already in use; choose"):
            take(Ports(port))


def test_ports_are_consecutive_from_the_given_first_port(monkeypatch: pytest.MonkeyPatch) -> None:
    bound: list[int] = []

    class Taken(socket.socket):
        def bind(self, address: tuple[str, int]) -> None:
            bound.append(address[1])

        def getsockname(self) -> tuple[str, int]:
            return "127.0.0.1", bound[-1]

    monkeypatch.setattr("socket.socket", Taken)
    row = Ports(7_000)
    assert [take(row), take(row), take(row)] == bound == [7_000, 7_001, 7_002]


def test_the_same_port_is_never_allocated_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    offered = [7_001, 7_001, 7_002]

    class Offered(socket.socket):
        def bind(self, _):
            self.port = offered.pop(0) if offered else 7_001

        def getsockname(self):
            return "127.0.0.1", self.port

    monkeypatch.setattr("socket.socket", Offered)
    ports = Ports()
    assert [take(ports), take(ports)] == [7_001, 7_002]
    with pytest.raises(BenchError, match="name some with --port"):
        take(ports)


def test_no_other_program_can_take_a_port_while_it_is_being_reserved(monkeypatch):
    class Watched(socket.socket):
        """Another socket tries to take the port as soon as this one has closed."""

        def close(self):
            address = self.getsockname()
            super().close()
            with suppress(OSError):
                rival.bind(address)

    with socket.socket() as rival:
        monkeypatch.setattr("socket.socket", Watched)
        with Ports().reserved("127.0.0.1") as port:
            monkeypatch.undo()
            with socket.create_server(("127.0.0.1", port)):
                assert rival.getsockname()[1] == 0


def test_a_server_in_sbin_is_found_without_being_on_the_path(fake_program, tmp_path):
    (tmp_path / "sbin").mkdir()
    program = fake_program("sbin/nginx", NGINX)
    assert KINDS["nginx"].find().path == str(program)


@pytest.mark.parametrize("name", MESHES)
def test_a_proxy_pair_enforces_mutual_tls_even_from_a_folder_with_a_space(
    name, tmp_path, monkeypatch
):
    (tmp_path / "daily job").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "daily job"))
    pair = variants.VARIANTS[f"proxy-mtls:{name}"]
    with Session([pair], {"broker"}) as opened:
        opened.begin(0)
        assert opened.hops[pair.name]["cipher_suite"] == tls_settings.CIPHER_SUITE
        context = ssl.create_default_context(cafile=opened.hosts.broker.files.trust_path)
        context.set_alpn_protocols([tls_settings.ALPN])
        raw = socket.create_connection(opened.stack(pair).peer, timeout=30)
        with context.wrap_socket(raw, server_hostname="localhost") as without_certificate:
            assert is_refused(without_certificate)


@pytest.mark.parametrize("name", MESHES)
def test_a_proxy_pair_ignores_the_hosts_openssl_policy(name, tmp_path, monkeypatch):
    policy = "openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\nGroups = P-384\n"
    (tmp_path / "policy.cnf").write_text(policy)
    monkeypatch.setenv("OPENSSL_CONF", str(tmp_path / "policy.cnf"))
    pair = variants.VARIANTS[f"proxy-mtls:{name}"]
    with Session([pair], {"broker"}) as opened:
        opened.begin(0)
        assert opened.hops[pair.name]["group"] == tls_settings.GROUP


def is_refused(connection):
    try:
        return connection.recv(1) == b""
    except (ssl.SSLError, ConnectionResetError):
        return True


def test_haproxys_maxconn_fits_within_the_descriptor_limit(files, monkeypatch):
    monkeypatch.setattr(model.environment, "descriptors", lambda: (1_024, 4_096))
    leg = Leg(1, 2, descriptors=4_096)
    (text,) = KINDS["haproxy"].configure(Tool("x", "1", "", ""), [leg], files).values()
    assert "maxconn 1998" in text
