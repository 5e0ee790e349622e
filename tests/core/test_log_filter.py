"""Peers' text cannot forge, hide or inflate a line in any log of the library."""

import logging
import re
from pathlib import Path

import pytest

import ztransport
from tests.support.backends import every_backend, pair
from ztransport._base.log_filter import LOGGERS, MESSAGE_CHARACTERS_MAX

FORGED = "2030-01-01 INFO forged"


def test_every_logger_of_the_library_has_the_filter():
    sources = Path(ztransport.__file__).parent.rglob("*.py")
    calls = {
        call
        for path in sources
        for call in re.findall(r"= logging.getLogger\((.*)\)", path.read_text())
    }
    assert calls == {f'"{name}"' for name in LOGGERS}


@pytest.mark.parametrize("name", LOGGERS)
def test_control_characters_in_a_message_are_escaped(name, caplog):
    logging.getLogger(name).warning("lost %s", "é\n\r\x1b[2J\x85\u2028\u202e\ud800%s")
    assert caplog.messages == [r"lost é\n\r\x1b[2J\x85\u2028\u202e\ud800%s"]


@pytest.mark.parametrize("letter", ["a", "\0"])
def test_a_long_message_keeps_its_beginning_and_its_end(letter, caplog):
    logging.getLogger("ztransport").warning("lost %s: redial", letter * 1_000_000)
    (message,) = caplog.messages
    assert len(message) <= MESSAGE_CHARACTERS_MAX
    assert re.fullmatch(r"lost \S+ \[\.\.\.\] \S+: redial", message)


def test_a_harmless_record_keeps_its_template_and_is_left_to_the_formatter():
    logger = logging.getLogger("ztransport")
    failure = ValueError, ValueError("b"), None
    record = logger.makeRecord(logger.name, logging.ERROR, "", 0, "lost %s", ("a",), failure)
    assert logger.filter(record)
    assert (record.msg, record.args, record.exc_text) == ("lost %s", ("a",), None)


def test_every_message_in_a_traceback_is_escaped_and_the_errors_are_unchanged(caplog):
    text = f"a\n{FORGED}"
    inner, member = ValueError(text), OSError(text + "b" * 100_000)
    member.__context__ = inner
    error = RuntimeError(text)
    error.__cause__ = ExceptionGroup(text, [member])
    error.add_note(text)
    logging.getLogger("ztransport.edge").error("failed", exc_info=error)
    assert caplog.text.count(FORGED) == caplog.text.count(rf"a\n{FORGED}") == 5
    assert len(caplog.text) < 2 * MESSAGE_CHARACTERS_MAX
    assert caplog.records[0].exc_info[1] is error
    assert str(inner) == str(error) == text


@every_backend
def test_a_handler_that_fails_with_a_peers_text_forges_no_line(backend, caplog):
    def fail(message):
        raise ValueError(message.payload.decode())

    async def main():
        async with pair(backend) as (server, peer):
            server.handle("fail", fail)
            with pytest.raises(backend.zt.HandlerFailure):
                await peer.request("fail", f"a\n{FORGED}".encode())

    backend.run(main)
    assert ", in fail\n" in caplog.text
    assert f"\nValueError: a\\n{FORGED}\n" in caplog.text
