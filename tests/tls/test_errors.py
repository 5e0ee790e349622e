"""Both sides of a refused TLS connection get the error of its cause."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import ztransport as zt
from tests.support.backends import BACKENDS, Backend, every_backend
from tests.support.refusal_rows import rows
from tests.support.refusals import Certificates, Row, View, refused_peers
from ztransport._base.log import Log


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("refusals"))


def check(saw: View, expected: str, row: Row) -> None:
    """Check one side's outcome, and that its exception has a peer, a cause and a remedy."""
    assert str(saw).strip('`"') == expected, (row.name, row.decides, saw)
    if (error := saw.error) is None:
        return
    assert isinstance(error, zt.TLSError | zt.WrongCluster), error
    assert error.peer, (row.name, error)
    assert error.cause, (row.name, error)
    assert error.remedy, (row.name, error)
    assert str(error) == f"{error.peer}: {error.cause}; {error.remedy}"


@contextmanager
def lines() -> Iterator[list[str]]:
    """Capture the messages of the ``ztransport`` logger."""
    messages: list[str] = []
    handler, logger = logging.Handler(), logging.getLogger("ztransport")
    handler.emit = lambda record: messages.append(record.getMessage())  # type: ignore[method-assign]
    logger.addHandler(handler)
    try:
        yield messages
    finally:
        logger.removeHandler(handler)


@pytest.mark.slow
@every_backend
def test_both_ends_of_each_refused_connection_raise_the_documented_error(
    backend: Backend, certificates: Certificates
) -> None:
    for row in rows(certificates):
        dialer, listener = row.meet(backend, row)
        check(dialer, row.dialer, row)
        check(listener, row.listener, row)


def test_a_name_mismatch_error_lists_the_expected_and_presented_names(
    certificates: Certificates,
) -> None:
    (row,) = (row for row in rows(certificates) if row.name == "name mismatch")
    error = row.meet(BACKENDS[0], row)[0].error
    assert error is not None
    assert "elsewhere.example" in error.cause
    assert "127.0.0.1" in error.cause


def test_repeated_refused_connections_are_logged_once_and_then_as_a_count() -> None:
    log = Log(lambda *_: None)
    with refused_peers() as logged, lines() as messages:
        for _ in range(100):
            log.refused("n", zt.PlaintextPeer("a: it"))
        log.refused("n", zt.UntrustedIssuer("b: it"))
        log.tell_rest()
        log.refused("n", zt.PlaintextPeer("c: it"))
    assert [type(error) for error in logged] == [
        zt.PlaintextPeer,
        zt.UntrustedIssuer,
        zt.PlaintextPeer,
    ]
    assert messages == [
        "n: refused: PlaintextPeer: a: it",
        "n: refused: UntrustedIssuer: b: it",
        "n: refused: PlaintextPeer: a: it (99 more like this)",
        "n: refused: PlaintextPeer: c: it",
    ]


def test_the_table_of_refused_connections_covers_every_tls_error_type(
    certificates: Certificates,
) -> None:
    seen = {word for row in rows(certificates) for word in (row.dialer, row.listener)}
    named = {one.__name__ for one in zt.TLSError.__subclasses__()} - {"CertificateVersion"}
    assert named <= seen
