"""Output is either exact to the byte or visibly escaped."""

import base64
import io
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.cli.toolkit import output
from raftcache.cli.toolkit.output import bytes_document, plural, printable, table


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
    assert "A    N\nx   10\nyy   9" == table(("A", "N"), [("x", 10), ("yy", 9)], right=frozenset({1}))


def test_only_one_is_singular() -> None:
    """Zero takes the plural, and large counts get separators."""
    assert ["0 keys", "1 key", "2,000 keys"] == [plural(count, "key") for count in (0, 1, 2000)]
