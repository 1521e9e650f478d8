"""Output is either exact to the byte or visibly escaped."""

import base64
import io
import json
import sys

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.cli.terminal import table
from raftcache.toolkit import output
from raftcache.toolkit.output import JSON, as_document, bytes_document, plural, printable, show


@given(st.binary(max_size=40))
def test_bytes_in_json_come_back_as_they_were(data: bytes) -> None:
    """Bytes round-trip through JSON, as text if they are text and as base64 otherwise."""
    document = json.loads(json.dumps(bytes_document(data)))
    ((form, text),) = document.items()
    assert data == (base64.b64decode(text) if form == "b64" else text.encode())


@given(st.binary(max_size=40))
def test_what_is_shown_never_controls_a_terminal(data: bytes) -> None:
    """No escape sequence of a value reaches the terminal."""
    assert printable(data).isprintable()


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        (b"hello", "hello"),
        ("käse".encode(), "käse"),
        (b"a\\b", "a\\b"),
        (b"\x1b[31m\\", "\\x1b[31m\\\\"),
        (b"\xff\\", "\\xff\\\\"),
        (b"two\nlines", "two\\nlines"),
    ],
)
def test_text_is_shown_as_it_is_and_the_rest_escaped(data: bytes, shown: str) -> None:
    """A backslash is doubled only where there are escapes."""
    assert shown == printable(data)


def test_a_terminal_gets_lines_and_a_pipe_gets_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A line end is added on a terminal only."""

    class Terminal(io.TextIOWrapper):
        def isatty(self) -> bool:
            return True

    for kind, value, expected in (
        (io.TextIOWrapper, b"a\n\xff", b"a\n\xff"),
        (Terminal, b"a\nb", b"a\nb\n"),
        (Terminal, b"\x1b", b"\\x1b\n"),
    ):
        raw = io.BytesIO()
        monkeypatch.setattr("sys.stdout", kind(raw, write_through=True))
        output.write_value(value)
        assert expected == raw.getvalue()


def test_columns_line_up_and_numbers_stand_right() -> None:
    """Columns are aligned, numbers to the right, without borders or trailing spaces."""
    assert "A    N\nx   10\nyy   9" == click.unstyle(table(("A", "N"), [("x", 10), ("yy", 9)], right=("N",)))


def test_only_one_is_singular() -> None:
    """Zero takes the plural, and large counts get separators."""
    assert ["0 keys", "1 key", "2,000 keys"] == [plural(count, "key") for count in (0, 1, 2000)]


def test_a_document_has_every_field_of_its_message() -> None:
    """Integers of 64 bits are strings, also in lists and nested messages, and an unset optional field is null."""
    replaced = admin_pb2.ReplaceNodeResponse(jobs=[7], labels={"zone": "a"})
    assert {"description": "", "jobs": ["7"], "labels": {"zone": "a"}} == as_document(replaced)
    released = admin_pb2.ReleaseCopyRequest(of=admin_pb2.CopyOf(backup=1, shard=2))
    assert {"of": {"backup": "1", "shard": 2, "node": "0"}} == as_document(released)
    assert {"age_ms": "0", "interval_ms": None, "undeleted": None} == as_document(
        admin_pb2.ReportBackupRequest(age_ms=0)
    )
    changed = as_document(replaced, nullable=("description",), omit=("labels",), jobs=1, more=2)
    assert {"description": None, "jobs": 1, "more": 2} == changed


def test_bytes_never_enter_a_document_unasked() -> None:
    """Passwords, tokens and their hashes are fields of bytes."""
    with pytest.raises(AssertionError, match=r"CreateTokenResponse\.secret"):
        as_document(auth_pb2.CreateTokenResponse())


def test_data_is_escaped_if_the_output_is_not_unicode(monkeypatch: pytest.MonkeyPatch) -> None:
    """A question mark in place of a character would name another key."""
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, "latin-1", errors="replace"))
    show(JSON, "entry", {"key": "€"}, None)
    assert ("€", r"\xe2\x82\xac") == (json.loads(written.getvalue())["key"], printable("€".encode()))
