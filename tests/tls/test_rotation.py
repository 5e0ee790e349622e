"""Rotation of certificates, keys, CAs and CRLs while a node runs, on every backend."""

from __future__ import annotations

import datetime
import logging
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

import ztransport
from tests.stress.rolling_updates.cluster import MEMBERS, Cluster
from tests.support.backends import Backend, TrioBackend, every_backend, open_node
from tests.support.mount import Mount, revoke
from tests.support.mount import issue as issue_for_member
from tests.support.pki import Issued
from tests.support.waiting import until
from ztransport._backends.base import running
from ztransport._tls import reloading
from ztransport._tls.reloading import Rotation
from ztransport.certs import Authority, Leaf, create_authority

LOOPBACK = ["127.0.0.1", "localhost"]
DAY = datetime.timedelta(days=1)


def issue(authority: Authority, days: int) -> Leaf:
    """Issue a certificate that expires in ``days``. Tests identify it by that number."""
    return authority.issue(LOOPBACK, not_after=datetime.datetime.now(datetime.UTC) + days * DAY)


def mounted(root: Path, leaf: Leaf, trust: bytes) -> Mount:
    mount = Mount(root)
    mount.put(leaf, trust)
    return mount


def days_left(peer: Any) -> int:
    left: datetime.timedelta = peer.certificate_not_after - datetime.datetime.now(datetime.UTC)
    return round(left / DAY)


async def served_certificate_days(client: Any, server: Any) -> int:
    """Make a new handshake, and return the days until the server's certificate expires."""
    peer = await client.connect(server.address, pooled=False)
    days = days_left(peer)
    await peer.aclose()
    return days


@every_backend
async def test_replaced_certificate_files_apply_to_new_handshakes_only(
    backend: Backend, authority: Authority, tmp_path: Path
) -> None:
    mount = mounted(tmp_path, issue(authority, 10), authority.certificate_pem)
    trusting = ztransport.TLSConfig(trust=(authority.certificate_pem,))
    async with (
        open_node(backend, tls=mount.tls()) as server,
        open_node(backend, None, tls=trusting) as client,
    ):
        server.handle("echo", lambda message: message.payload)
        old = await client.connect(server.address)
        assert await served_certificate_days(client, server) == 10
        mount.put(issue(authority, 20), authority.certificate_pem)
        await until(lambda: server.statistics().tls_reloads >= 1)
        assert await served_certificate_days(client, server) == 20
        assert days_left(old) == 10
        assert await old.request("echo", b"still here") == b"still here"


@every_backend
async def test_a_ca_can_be_rotated_by_adding_the_new_one_and_removing_the_old(
    backend: Backend, tmp_path: Path
) -> None:
    first, second = create_authority("first"), create_authority("second")
    both = first.certificate_pem + second.certificate_pem
    a = mounted(tmp_path / "a", issue(first, 10), first.certificate_pem)
    b = mounted(tmp_path / "b", issue(first, 10), first.certificate_pem)
    async with (
        open_node(backend, tls=a.tls(client_auth="required")) as server,
        open_node(backend, None, tls=b.tls()) as client,
    ):
        steps = [(first, both, 10), (second, both, 20), (second, second.certificate_pem, 30)]
        for issuer, trust, days in steps:
            for mount, node in ((a, server), (b, client)):
                mount.put(issue(issuer, days), trust)
                await node.reload_tls()
                assert await served_certificate_days(client, server) in {days - 10, days, 10}
            assert await served_certificate_days(client, server) == days
        b.put(issue(first, 40), both)
        await client.reload_tls()
        with pytest.raises(ztransport.UntrustedIssuer):
            await served_certificate_days(client, server)


@every_backend
def test_a_failed_tls_reload_keeps_the_previous_certificate(
    backend: Backend, authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    good = issue(authority, 10)
    mount = mounted(tmp_path, good, authority.certificate_pem)
    half = Leaf(chain_pem=issue(authority, 20).chain_pem, key_pem=good.key_pem)

    async def main() -> None:
        trusting = ztransport.TLSConfig(trust=(authority.certificate_pem,))
        async with (
            open_node(backend, tls=mount.tls()) as server,
            open_node(backend, None, tls=trusting) as client,
        ):
            mount.put(half, authority.certificate_pem)
            for _ in range(2):
                with pytest.raises(backend.zt.ConfigurationError, match="is not the key"):
                    await server.reload_tls()
            assert await served_certificate_days(client, server) == 10
            assert server.statistics().tls_reloads == 0
            assert server.statistics().tls_reload_failures >= 2
            warned = [one for one in caplog.records if "keeps its certificates" in one.message]
            assert len(warned) == 1
            mount.put(issue(authority, 30), authority.certificate_pem)
            await server.reload_tls()
            assert await served_certificate_days(client, server) == 30

    with caplog.at_level(logging.WARNING, "ztransport"):
        backend.run(main)


@every_backend
async def test_reload_tls_calls_the_certificate_and_key_callbacks_again(
    backend: Backend, authority: Authority
) -> None:
    held = {"leaf": issue(authority, 10)}
    tls = ztransport.TLSConfig(
        certificate_chain=lambda: held["leaf"].chain_pem,
        private_key=lambda: held["leaf"].key_pem,
    )
    async with open_node(backend, tls=tls) as node:
        assert await served_certificate_days(node, node) == 10
        held["leaf"] = issue(authority, 20)
        await node.reload_tls()
        assert await served_certificate_days(node, node) == 20
        del held["leaf"]
        with pytest.raises(KeyError):
            await node.reload_tls()
        assert await served_certificate_days(node, node) == 20


@every_backend
async def test_reload_tls_is_an_error_on_a_plaintext_node(backend: Backend) -> None:
    async with open_node(backend) as node:
        with pytest.raises(backend.zt.ConfigurationError, match="without TLS"):
            await node.reload_tls()


@every_backend
def test_a_new_crl_closes_the_connections_of_revoked_peers(
    backend: Backend, tmp_path: Path
) -> None:
    authority = create_authority("lists")
    mallory, honest = issue(authority, 10), issue(authority, 20)
    mount = mounted(tmp_path, issue(authority, 30), authority.certificate_pem)
    own = issue(authority, 30)
    mount.put(own, authority.certificate_pem, revoke(authority, []))
    lists = mount.root / "..data" / "lists.pem"

    async def main() -> None:
        def dialler(leaf: Leaf) -> Any:
            tls = ztransport.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
            return open_node(backend, None, tls=tls)

        server_tls = mount.tls(client_auth="required", crl_paths=(lists,))
        async with (
            open_node(backend, tls=server_tls) as server,
            dialler(mallory) as bad,
            dialler(honest) as good,
        ):
            server.handle("echo", lambda message: message.payload)
            cut = await bad.connect(server.address, pooled=False)
            kept = await good.connect(server.address)
            mount.put(own, authority.certificate_pem, revoke(authority, [mallory]))
            await cut.wait_closed()
            with pytest.raises(ztransport.IdentityNotAllowed, match="revoked"):
                await cut.request("echo", b"")
            assert server.statistics().closed["certificate_revoked"] == 1
            assert await kept.request("echo", b"x") == b"x"
            with pytest.raises(ztransport.CertificateRevoked):
                await bad.connect(server.address, pooled=False)

    backend.run(main)


@every_backend
async def test_connections_that_reach_their_maximum_age_are_replaced_without_failing_a_call(
    backend: Backend, authority: Authority
) -> None:
    limits = ztransport.Limits(connection_age_max_ms=50)
    leaf = issue(authority, 10)
    tls = ztransport.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    async with (
        open_node(backend, tls=tls) as server,
        open_node(backend, None, tls=tls, limits=limits) as client,
    ):
        held = backend.Event()

        async def slow(message: Any) -> bytes:
            await held.wait()
            return bytes(message.payload)

        server.handle("slow", slow)
        server.handle("echo", lambda message: message.payload)
        peer = await client.connect(server.address)
        replies = []

        async def request_slowly() -> None:
            replies.append(await peer.request("slow", b"old", timeout=None))

        async with backend.tasks() as tasks:
            tasks.start(request_slowly)
            calls = 0
            while peer.statistics().redials < 3:
                calls += 1
                assert await peer.request("echo", b"x") == b"x"
            assert calls >= 3
            held.set()
        assert replies == [b"old"]
        assert await client.connect(server.address) is peer


@every_backend
async def test_streams_and_message_order_survive_connection_replacement(
    backend: Backend, authority: Authority
) -> None:
    """A stream stays on its original connection; one-way messages move to the new one."""
    limits = ztransport.Limits(connection_age_max_ms=50)
    leaf = issue(authority, 10)
    tls = ztransport.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    async with (
        open_node(backend, tls=tls) as server,
        open_node(backend, None, tls=tls, limits=limits) as client,
    ):

        async def echo(stream: Any) -> None:
            async for payload in stream:
                await stream.send(payload)

        server.handle_stream("echo", echo)
        server.handle("ping", lambda message: message.payload)
        subscription = server.subscribe("numbers")
        peer = await client.connect(server.address)
        async with peer.open_stream("echo") as stream:
            await stream.send(b"before")
            sent = 0
            while peer.statistics().redials < 2:
                await peer.send("numbers", b"%d" % sent)
                sent += 1
                await peer.request("ping", b"")
            await stream.send(b"after")
            await stream.finish()
            assert [bytes(one) async for one in stream] == [b"before", b"after"]
        got: list[bytes] = []
        async for messages in subscription.batches():
            got.extend(message.payload for message in messages)
            if len(got) == sent:
                break
        assert got == [b"%d" % number for number in range(sent)]


def test_tls_file_watcher_reports_each_replacement_or_deletion_once(
    authority: Authority, tmp_path: Path
) -> None:
    chain, key = issue(authority, 10).write(tmp_path, "node")
    tls = ztransport.TLSConfig(certificate_chain_path=chain, private_key_path=key)
    rotation = Rotation(tls)
    assert rotation.look() is None
    shutil.copy2(chain, tmp_path / "copy")
    (tmp_path / "copy").replace(chain)
    assert rotation.look() is not None
    assert rotation.look() is None
    chain.unlink()
    with pytest.raises(ztransport.ConfigurationError):
        rotation.look()
    assert rotation.look() is None


@pytest.mark.parametrize(
    ("fault", "is_retried"),
    [("list", False), ("key", False), ("early", True), ("unreadable", True), ("function", True)],
)
async def test_a_failed_load_is_repeated_only_if_it_may_succeed_with_the_same_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, is_retried: bool
) -> None:
    own = Issued("leaf", root := Issued("root"))
    (chain := tmp_path / "chain").write_bytes(own.pem)
    (key := tmp_path / "key").write_bytes(own.key_pem)
    (crl := tmp_path / "crl").write_bytes(root.crl())
    rotation = Rotation(
        ztransport.TLSConfig(
            certificate_chain_path=chain,
            private_key=key.read_bytes if fault == "function" else key,
            crl_paths=[crl],
        )
    )
    rotation.material = rotation.load()
    if fault == "list":
        crl.write_bytes(b"<html>")
    elif fault == "unreadable":
        crl.unlink()
    elif fault == "early":
        chain.write_bytes(Issued("leaf", root, key=own.key, age=-1).pem)
    else:
        chain.write_bytes(Issued("leaf", root).pem)
    monkeypatch.setattr(reloading, "RETRY_INTERVAL_SECONDS", 0)
    async with open_node(TrioBackend()) as node:
        with pytest.raises(ztransport.ConfigurationError):
            await rotation.reload(rotation.load, node._loader, None)
    if is_retried:
        with pytest.raises(ztransport.ConfigurationError):
            rotation.look()
    assert rotation.look() is None
    chain.write_bytes(own.pem + b"\n")
    crl.write_bytes(root.crl() + b"\n")
    assert rotation.look() is not None


async def test_a_function_that_has_written_an_invalid_file_is_called_again(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    downloads = iter([authority.certificate_pem, b"<html>", 2 * authority.certificate_pem])

    def fetch_trust() -> Path:
        (path := tmp_path / "trust").write_bytes(next(downloads))
        return path

    rotation = Rotation(ztransport.TLSConfig(trust=(fetch_trust,)))
    rotation.material = rotation.load()
    monkeypatch.setattr(reloading, "RETRY_INTERVAL_SECONDS", 0)
    async with open_node(TrioBackend()) as node:
        with pytest.raises(ztransport.ConfigurationError):
            await rotation.reload(rotation.load, node._loader, None)
    assert rotation.look() is not None


def test_a_link_that_is_swapped_back_right_after_a_reload_is_loaded_again(
    authority: Authority, tmp_path: Path
) -> None:
    mount = mounted(tmp_path, issue(authority, 10), authority.certificate_pem)
    link = tmp_path / "..data"
    rotation, original = Rotation(mount.tls()), link.readlink()
    first = rotation.load()
    mount.put(issue(authority, 20), authority.certificate_pem)
    assert rotation.load().expiries != first.expiries
    link.unlink()
    link.symlink_to(original)
    restored = rotation.look()
    assert restored is not None
    assert (restored.expiries, rotation.look()) == (first.expiries, None)


@pytest.mark.parametrize("is_new_file", [False, True])
def test_a_function_that_writes_its_file_does_not_cause_reloads_without_end(
    authority: Authority, tmp_path: Path, is_new_file: bool
) -> None:
    leaf, written = issue(authority, 10), []
    (trust := tmp_path / "trust").write_bytes(authority.certificate_pem)

    def fetch_key() -> str:
        written.append(leaf.write(tmp_path, str(is_new_file * len(written)))[1])
        return str(written[-1])

    tls = ztransport.TLSConfig(
        certificate_chain=leaf.chain_pem, private_key=fetch_key, trust=(trust,)
    )
    first, second = Rotation(tls), Rotation(tls)
    first.load()
    assert first.look() is None
    second.load()
    first.look()
    assert (first.look(), second.look(), len(written)) == (None, None, 2)
    first.load()
    trust.write_bytes(2 * authority.certificate_pem)
    assert first.look() is not None
    assert (first.look(), len(written)) == (None, 4)


def test_a_password_file_that_a_function_names_is_watched(
    authority: Authority, tmp_path: Path
) -> None:
    (password := tmp_path / "password").write_text("first")
    rotation = Rotation(
        ztransport.TLSConfig(
            trust=(authority.certificate_pem,), private_key_password=lambda: f"file:{password}"
        )
    )
    rotation.load()
    assert (rotation.files, rotation.look()) == ((password,), None)
    password.write_text("the second")
    assert rotation.look() is not None


async def test_a_cancelled_reload_hides_no_change_from_the_watcher(
    authority: Authority, tmp_path: Path
) -> None:
    class CancelledAfterLoading:
        async def run(self, load: Any) -> None:
            load()
            scope.cancel()
            await trio.sleep_forever()

    (trust := tmp_path / "trust").write_bytes(authority.certificate_pem)
    rotation = Rotation(ztransport.TLSConfig(trust=(lambda: trust,)))
    rotation.load()
    trust.write_bytes(2 * authority.certificate_pem)
    with trio.CancelScope() as scope:
        await rotation.reload(rotation.load, CancelledAfterLoading(), None)
    assert rotation.look() is not None
    assert rotation.look() is None


async def test_a_failed_reload_is_retried_after_ten_seconds_although_no_file_has_changed(
    authority, tmp_path, monkeypatch
):
    def refuse():
        raise ztransport.ConfigurationError("the certificate is not valid yet")

    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(reloading, "time", clock)
    (trust := tmp_path / "trust").write_bytes(authority.certificate_pem)
    rotation, now = Rotation(ztransport.TLSConfig(trust=(trust,))), 100
    with pytest.raises(ztransport.ConfigurationError):
        await rotation.reload(refuse, running().Loader(), None)
    now = 109.9
    assert rotation.look() is None
    now = 110
    assert rotation.look() is not None
    now = 1_000
    assert rotation.look() is None


ALL_CONNECTIONS = 2 * (len(MEMBERS) - 1)
"""The connections of each member: one to and one from every other member."""


@pytest.mark.slow
def test_rolling_update_harness_stops_its_members_without_failing_a_call(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, age_ms=0, callers=len(MEMBERS))
    authority = create_authority("rolling")
    for number, name in enumerate(MEMBERS):
        cluster.mounts[name].put(issue_for_member(authority, number)[0], authority.certificate_pem)
    try:
        cluster.start(MEMBERS, (None, None))
        while any(cluster.statistics(name)["connections"] < ALL_CONNECTIONS for name in MEMBERS):
            pass
        cluster.stop_all()
    finally:
        cluster.kill()
    assert sum(one["sent"] for one in cluster.ended) > 0
    assert {one["name"]: one["failures"] for one in cluster.ended} == {name: {} for name in MEMBERS}


@pytest.mark.parametrize("named", [Path, str, lambda path: lambda: str(path)])
async def test_files_are_reloaded_however_they_were_named(authority, tmp_path, named):
    backend = TrioBackend()
    chain, key = issue(authority, 10).write(tmp_path, "node")
    tls = ztransport.TLSConfig(certificate_chain=named(chain), private_key=named(key))
    trusting = ztransport.TLSConfig(trust=(authority.certificate_pem,))
    async with (
        open_node(backend, tls=tls) as server,
        open_node(backend, None, tls=trusting) as client,
    ):
        (renewed := tmp_path / "renewed").mkdir()
        for file in issue(authority, 20).write(renewed, "node"):
            file.replace(tmp_path / file.name)
        while await served_certificate_days(client, server) != 20:
            reloads = server.statistics().tls_reloads
            await until(lambda before=reloads: server.statistics().tls_reloads > before)
