"""The edge keeps working while the program's jobs occupy all of Trio's shared threads."""

import socket

import pytest
import trio
from argon2 import PasswordHasher

import ztransport as zt
from tests.support.audit import folder, key, lines_of, write
from ztransport.edge.directory import Directory
from ztransport.edge.passwords import Passwords
from ztransport.edge.token_endpoint.http import listen

__all__ = ["folder", "key"]


def occupy_shared_threads():
    limiter = trio.to_thread.current_default_thread_limiter()
    limiter.total_tokens = 1
    limiter.acquire_nowait()


async def test_the_audit_log_is_written(folder):
    occupy_shared_threads()
    await write(folder, 2)
    assert len(lines_of(folder)) == 2


async def test_a_password_is_checked(tmp_path):
    occupy_shared_threads()
    file = tmp_path / "users"
    file.write_text(f"ada:{PasswordHasher(1, 8, 1).hash('pw')}\n")
    assert await Passwords(file).find("ada", "pw")


async def test_a_directory_that_is_down_is_detected():
    occupy_shared_threads()
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        directory = Directory(
            f"ldaps://127.0.0.1:{refusing.getsockname()[1]}", user_dn="uid={name}"
        )
        await directory.check()
        with pytest.raises(zt.Rejected):
            await directory.find("ada", "pw")


async def test_the_token_endpoint_listens_on_a_host_name():
    occupy_shared_threads()
    async with await listen("localhost", 0, reuse_port=False) as listener:
        assert listener.socket.getsockname()[1]
