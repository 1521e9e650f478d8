"""Tests the one function through which users' text is read."""

import io

import pytest

from raftcache.errors import ConfigError
from raftcache.formats.text import decode_lines, decode_text

TEXT = "put a 1\r\nput b Zoë\r\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_mark_makes_no_difference(encoding: str) -> None:
    """Only the byte order mark is removed."""
    assert TEXT == decode_text(TEXT.encode(encoding), "file")


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (TEXT.encode("utf-16"), "line 1 has NUL bytes, as UTF-16"),
        ("put a 1".encode("utf-16-le"), "line 1 has NUL bytes, as UTF-16"),
        ("put a 1".encode("utf-16-be"), "line 1 has NUL bytes, as UTF-16"),
        (TEXT.encode("cp1252"), "line 2 has a character in another encoding"),
        (b"\xef\xbb\xbfa\n\xeb", "line 2 has a character in another encoding"),
    ],
)
def test_other_encodings_are_rejected_by_name(data: bytes, cause: str) -> None:
    """The error names the source, the line and the cause, and is not chained to one that holds the content."""
    with pytest.raises(ConfigError, match=f"^a.txt is not UTF-8 text: {cause}") as raised:
        decode_text(data, "a.txt")
    assert raised.value.__context__ is None


def test_lines_are_decoded_one_by_one() -> None:
    """Joined files lose each of their marks, and the lines before a bad one are delivered."""
    lines = decode_lines(io.BytesIO("a\n".encode("utf-8-sig") * 2 + b"\xeb\n"), "standard input")
    assert ["a\n", "a\n"] == [next(lines), next(lines)]
    with pytest.raises(ConfigError, match="standard input is not UTF-8 text: line 3 "):
        next(lines)
