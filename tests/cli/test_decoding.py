"""The encodings in which text files and secrets open."""

import pytest

import ztransport as zt
from ztransport._formats import files


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_joined_files_with_byte_order_marks_open_whole(encoding):
    content = "\ufeffzoë \r\n\ufeffa\u2028b\rc".encode(encoding)
    assert files.decode("file", content) == "zoë\na\u2028b\nc\n"


@pytest.mark.parametrize("content", [b"a\nsecr\xe9t", "a\nsecret".encode("utf-16")[:-1]])
def test_undecodable_text_is_refused_with_its_line_and_without_its_content(content):
    with pytest.raises(zt.ConfigurationError, match=r"^file:2: is not UTF-8") as raised:
        files.decode("file", content)
    assert raised.value.__context__ is None


@pytest.mark.parametrize(
    ("content", "secret"),
    [
        (b"caf\xe9\0\xff", b"caf\xe9\0\xff"),
        (b"\xef\xbb\xbfcaf\xe9", b"caf\xe9"),
        ("café".encode("utf-16"), "café".encode()),
    ],
)
def test_a_secret_keeps_the_bytes_that_are_no_text(tmp_path, content, secret):
    (tmp_path / "secret").write_bytes(content)
    assert files.read_secret(tmp_path / "secret", "") == secret
