"""An unset shell variable never makes a command do something else than was meant."""

from collections.abc import Iterator

import click
import pytest

from raftcache.migration.remote import _parse_url
from raftcache.toolkit.empty_values import MAY_BE_EMPTY, REMARKS
from raftcache.toolkit.exits import CliError, ExitCode
from tests.framework.cli.command_tree import ALL
from tests.framework.cli.shell import Run


@pytest.fixture
def inert(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes all commands do nothing, so that one which accepts its arguments only exits with 0."""
    for command in ALL.values():
        monkeypatch.setattr(command, "callback", None)


def lines_with_an_empty_value() -> Iterator[tuple[str, ...]]:
    """Yields a command line for each option and argument that must not be empty."""
    for path, command in ALL.items():
        before: list[str] = []
        for parameter in command.params:
            is_argument = isinstance(parameter, click.Argument)
            takes_value = is_argument or not getattr(parameter, "is_flag", False)
            if takes_value and parameter.name not in (*MAY_BE_EMPTY.get(" ".join(path), ()), *REMARKS):
                yield (*path, *(before if is_argument else parameter.opts[:1]), "")
            before += ["1"] * is_argument


@pytest.mark.slow
@pytest.mark.usefixtures("inert")
def test_every_option_and_argument_rejects_an_empty_value(run: Run) -> None:
    """The test walks over all commands, so it covers new ones too."""
    lines = list(lines_with_an_empty_value())
    assert {("del", "--namespace", ""), ("serve", "--data-dir", ""), ("auth", "token", "create", "")} < set(lines)
    assert [] == [line for line in lines if "is empty. Is a shell variable unset?" not in run(*line).stderr]


@pytest.mark.slow
@pytest.mark.usefixtures("inert")
def test_every_variable_of_an_option_rejects_an_empty_value(run: Run) -> None:
    """Only an empty timeout, which selects nothing, counts as unset."""
    pairs = {(path, str(each.envvar)) for path, command in ALL.items() for each in command.params if each.envvar}
    accepted = {name for path, name in pairs if f"{name} is set, but empty" not in run(*path, env={name: ""}).stderr}
    assert {"RAFTCACHE_TIMEOUT"} == accepted


def test_exceptions_name_existing_parameters() -> None:
    """A stale entry could exempt a later option by accident."""
    for command, names in MAY_BE_EMPTY.items():
        assert set(names) <= {each.name for each in ALL[tuple(command.split())].params}


@pytest.mark.usefixtures("inert")
@pytest.mark.parametrize(
    "line",
    [
        ["del", "--all", "--yes", "--namespace", ""],
        ["--namespace=", "del", "--all", "--yes"],
        ["del", "--all", "--namespace", "--yes"],
        ["serve", "--data-dir", "--insecure"],
    ],
)
def test_unset_variable_is_noticed_in_any_position(line: list[str], run: Run) -> None:
    """It may stand before the command, or have no quotes and so leave no word at all."""
    result = run(*line)
    assert (ExitCode.USAGE, True) == (result.exit_code, "Is a shell variable unset?" in result.stderr)


@pytest.mark.usefixtures("inert")
@pytest.mark.parametrize(
    ("line", "variable"),
    [
        (["put", "key", "", "--if-value", ""], "RAFTCACHE_TIMEOUT"),
        (["del", "--prefix=--yes", "--namespace", "a"], "RAFTCACHE_NAMESPACE"),
        (["status", "--profile", "a"], "RAFTCACHE_ENDPOINTS"),
        (["backup", "list", "here", "--no-key"], "RAFTCACHE_BACKUP_KEY_FILE"),
        (["del", "--help"], "RAFTCACHE_NAMESPACE"),
    ],
)
def test_empty_value_that_selects_nothing_is_accepted(line: list[str], variable: str, run: Run) -> None:
    """A stored value may be empty, and so may a variable that the command line overrides."""
    assert ExitCode.OK == run(*line, env={variable: ""}).exit_code


@pytest.mark.usefixtures("inert")
def test_profile_does_not_excuse_an_empty_namespace(run: Run) -> None:
    """A profile overrides only the variables that select a cluster and a user."""
    result = run("del", "--all", "--yes", "--profile", "a", env={"RAFTCACHE_NAMESPACE": ""})
    assert (ExitCode.USAGE, True) == (result.exit_code, "RAFTCACHE_NAMESPACE is set, but empty" in result.stderr)


def test_redis_url_without_its_database_is_rejected() -> None:
    """`redis://host/$DB` would otherwise stand for all databases."""
    with pytest.raises(CliError, match="no database after its /"):
        _parse_url("redis://localhost/")
