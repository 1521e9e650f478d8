"""How `raftcache shell` reads its lines: quoting, comments, line endings and encodings."""

import os
import shlex
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.cli import shell
from raftcache.cli.shell_words import split_words
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.fake_admin import FakeAdmin
from tests.framework.cli.shell import Run


@pytest.mark.parametrize("word", [r"C:\temp\new", '{"name":"Ada"}', r'["a\"b",1]', "O'Brien", "#fff", "a#b"])
def test_a_bare_word_keeps_its_characters(word: str) -> None:
    """No backslash or quote is dropped."""
    assert ["put", word, word] == split_words(f"put {word}\t{word}")


@pytest.mark.parametrize(
    "line", ["put '' \"\"", r'put "say \"hi\"" "C:\my files"', r"put 'it'\''s'", "put --value='a b' '#'"]
)
def test_a_quoted_word_is_read_as_in_a_posix_shell(line: str) -> None:
    """Quoted words mean the same as on the command line."""
    assert shlex.split(line) == split_words(line)


@given(st.lists(st.text("a '\"\\#{}-=\t")))
def test_what_shlex_has_quoted_is_read_back(words: list[str]) -> None:
    """Programs that write scripts, and the completion, quote like this."""
    assert words == split_words(shlex.join(words))


@pytest.mark.parametrize(
    "text", ['user:"42"', r"a\ b", r"\\host\share", "C:\\", '{"a": "b"}', '"{"a":1}"', "'it''s'", "'open", "{'a':1}"]
)
def test_an_ambiguous_word_is_rejected(text: str) -> None:
    """The message says where it is, and how to write it."""
    with pytest.raises(ValueError, match=r"column 7 .* single quotes"):
        split_words(f"put k {text}")


@pytest.mark.parametrize("word", [r'"\\host\my share"', r'--value="\\host\share"', r'"\d+\\"'])
def test_double_quotes_with_both_kinds_of_backslashes_are_rejected(word: str) -> None:
    """The single backslash shows that the author does not escape them, so the pair may not be meant as one."""
    with pytest.raises(ValueError, match="single quotes"):
        split_words(f"put k {word}")
    assert [r"C:\my files", r"\\host\share"] == split_words(r""" "C:\\my files" '\\host\share' """)


def test_a_comment_is_no_argument() -> None:
    """Otherwise `del` would delete a key for each of its words."""
    assert [["del", "a"], []] == [split_words("del a # don't keep"), split_words(" #don't")]


@pytest.fixture
def words_run(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The words of the lines that a script has run."""
    found: list[list[str]] = []
    monkeypatch.setattr(shell, "_run_line", lambda line, _: found.append(split_words(line)) or 0)
    return found


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_a_byte_order_mark_and_line_endings_do_not_matter(run: Run, words_run: list[list[str]], end: str) -> None:
    """The commands are those of a clean script."""
    assert 0 == run("shell", input=f"put a é{end}del b{end}".encode("utf-8-sig")).exit_code
    assert [["put", "a", "é"], ["del", "b"]] == words_run


@pytest.mark.parametrize(("encoding", "cause"), [("utf-16", "UTF-16"), ("cp1252", "line 2 has a character")])
def test_a_file_in_another_encoding_runs_no_command(
    run: Run, words_run: list[list[str]], encoding: str, cause: str
) -> None:
    """So the whole file can be run again after it has been converted."""
    result = run("shell", input="incr a\nput b Zoë\n".encode(encoding))
    assert (ExitCode.USAGE, True, []) == (result.exit_code, cause in result.stderr, words_run)


@pytest.mark.slow
def test_a_script_is_utf_8_in_any_locale(admin: FakeAdmin) -> None:
    """An ASCII locale does not keep a command from getting its arguments."""
    command = [sys.executable, "-m", "raftcache.cli", "shell", "--endpoints", admin.address]
    environ = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    done = subprocess.run(command, input="shard locate Zoë".encode(), env=environ, capture_output=True, check=False)
    assert (0, b"") == (done.returncode, done.stderr)
