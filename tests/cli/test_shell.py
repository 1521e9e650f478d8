"""`raftcache shell`: many commands in one process."""

import builtins
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from raftcache.cli import shell
from raftcache.client.model.results import Entry
from raftcache.toolkit import connect, target
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.fake_admin import CLUSTER, FakeAdmin
from tests.framework.cli.shell import Run


def test_a_file_of_commands_runs_to_its_end(run: Run, admin: FakeAdmin) -> None:
    """A file of commands runs past failures, with the shell's options, and exits with the code of the last failure."""
    lines = """
        status
        # a comment
        raftcache node list
        set a b
        put 'no value is read from the file of commands'
        shard locate "it's quoted"
        "never closed
        node remove nobody
        status
        exit
        status
    """
    result = run("shell", "--endpoint", admin.address, input=lines)
    assert ExitCode.NOT_FOUND == result.exit_code
    assert 2 == result.stdout.count(f"cluster {CLUSTER}: healthy")
    assert "slot 2780, shard 1" in result.stdout
    for text in (
        "Did you mean `raftcache put`?",
        "Missing argument 'VALUE'",
        "unclosed or ambiguous quote",
        "line 8 failed with exit code 2",
        "line 9 failed with exit code 3",
        "has no node 'nobody'",
    ):
        assert text in result.stderr, text
    assert connect.shell_clients is None, "the next command has its own"


@pytest.fixture
def typed(monkeypatch: pytest.MonkeyPatch) -> list[str | BaseException]:
    """What a person types, one after the other; then Ctrl-D."""
    todo: list[str | BaseException] = []

    def respond(prompt: str) -> str:
        assert shell.PROMPT == prompt
        line = todo.pop(0) if todo else EOFError()
        if isinstance(line, BaseException):
            raise line
        return line

    monkeypatch.setattr(builtins, "input", respond)
    return todo


def test_ctrl_c_clears_the_line_and_ctrl_d_or_exit_ends_the_shell(
    typed: list[str | BaseException], state_home: Path
) -> None:
    """Ctrl-C clears the line, Ctrl-D and `exit` end the shell, and the history is saved for its owner only."""
    typed += ["status", KeyboardInterrupt(), "get k"]
    assert ["status", "get k"] == list(shell._read_lines([]))
    typed += ["exit", "never seen"]
    assert [] == list(shell._read_lines([]))
    assert 0o600 == (state_home / "raftcache" / "history").stat().st_mode & 0o777


class _Keys:
    """A client that finds some keys."""

    def __enter__(self) -> "_Keys":
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def scan(self, prefix: str, **_: object) -> Iterator[Entry]:

        yield from (Entry(key, b"", 1, 1, 1) for key in (b"a b", b"ab", b"a\xff") if key.startswith(prefix.encode()))


def test_commands_options_and_keys_are_completed(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """The shell completes commands, options and keys as click does, and quotes the completions."""
    del run
    monkeypatch.setattr(connect, "open_client", lambda target: _Keys())
    given = ["--endpoints", "127.0.0.1:9"]
    for before, text, expected in (
        ("", "sta", ["status "]),
        ("shard ", "lo", ["locate "]),
        ("get ", "--cons", ["--consistency "]),
        ("get --consistency ", "st", ["stale "]),
        ("get ", "a", ["'a b' ", "ab "]),
        ("get k ", "ab", ["ab "]),
        ("put ", "ab", ["ab "]),
        ("put k ", "ab", []),
        ("get 'not ", "a", []),
        ("bogus ", "ab", []),
    ):
        assert expected == shell.completions(before, text, given), (before, text)


def test_without_a_cluster_keys_are_not_completed(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a cluster, key completion offers nothing and prints no error."""
    del run
    monkeypatch.setattr("raftcache.toolkit.endpoints.DEFAULT_ENDPOINT", "127.0.0.1:9")
    assert [] == shell.completions("get ", "a", [])
    assert sys.stdin is not None


def test_the_history_holds_no_secret(tmp_path: Path) -> None:
    """Lines with a token, with a URL that has a password, or with a secret as an option are not written to the file."""
    readline = pytest.importorskip("readline")
    readline.clear_history()
    kept = ["put mail ada@example.com", "status --token-file ci.token"]
    for line in (
        "import redis://:hunter2@host",
        kept[0],
        "put k rct_1_hunter2",
        "auth login --password=hunter2",
        kept[1],
    ):
        readline.add_history(line)
    shell._save_history(tmp_path / "history")
    readline.clear_history()
    readline.read_history_file(tmp_path / "history")
    assert kept == [readline.get_history_item(at + 1) for at in range(readline.get_current_history_length())]
    readline.clear_history()


def test_a_password_is_asked_for_once(run: Run, admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch) -> None:
    """All commands of a shell use the password that was typed at its start."""
    prompts: list[str] = []
    monkeypatch.setattr(target, "has_terminal", lambda: True)
    monkeypatch.setattr(click, "prompt", lambda text, **_: prompts.append(text) or "hunter2")
    result = run("shell", "--endpoint", admin.address, "--user", "ada", "--allow-plaintext", input="status\nstatus\n")
    assert (0, ["Password of ada"], None) == (result.exit_code, prompts, target.typed_passwords)


@pytest.mark.usefixtures("state_home")
def test_a_command_gets_only_those_options_of_the_shell_that_it_has(run: Run, admin: FakeAdmin) -> None:
    """Outside a shell, an option that the command lacks is still an error."""
    assert ExitCode.OK == run("shell", "--endpoints", admin.address, input="config show\n").exit_code
    assert ExitCode.USAGE == run("--endpoints", admin.address, "config", "show").exit_code
