"""Every duration or size that a user gives to a command needs its unit."""

import re

import click
import pytest

from raftcache.catalog.settings import DEFAULTS, SETTINGS, with_changed_setting
from raftcache.client.model.options import from_environment
from raftcache.config.load import load
from raftcache.errors import InvalidRequest
from raftcache.gateway.redis.state.databases import EVICTIONS
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.options import duration
from raftcache.toolkit.ttl_options import parse_ttl
from tests.framework.cli.command_tree import ALL
from tests.framework.cli.fake_admin import FakeAdmin
from tests.framework.cli.shell import Run

DURATION_NAME = re.compile(r"duration|ttl|timeout|interval|wait|since|every|expires|after|delay|seconds|\bage\b")


@pytest.mark.slow
def test_no_option_takes_a_duration_without_a_unit(run: Run) -> None:
    """Options are found by their names and placeholders, so a new one with a parser of its own is checked, too."""
    options = [
        (*path, option.opts[-1])
        for path, command in ALL.items()
        for option in command.params
        if isinstance(option, click.Option) and not option.is_flag
        if DURATION_NAME.search(f"{option.opts} {option.metavar}".lower())
    ]
    assert {("put", "--ttl"), ("get", "--touch"), ("auth", "login", "--expires"), ("lock", "--wait")} < set(options)
    assert [] == [words for words in options if "needs a unit: write 30s" not in run(*words, "30").stderr]


@pytest.mark.parametrize("line", ["ttl k --set 30", "backup expect 30", "txn"])
def test_no_argument_takes_a_duration_without_a_unit(line: str, run: Run) -> None:
    """The rule also holds for positional arguments, and for a TTL in a transaction."""
    transaction = '{"then": [{"put": {"key": "k", "value": "v", "ttl": 30}}]}'
    result = run(*line.split(), "--endpoints", "127.0.0.1:9", input=transaction)
    assert (ExitCode.USAGE, True) == (result.exit_code, "needs a unit" in result.stderr)


@pytest.mark.parametrize("name", [name for name, setting in SETTINGS.items() if setting.field.endswith("_ms")])
@pytest.mark.parametrize("value", ["2", "2000", "2000.0", "2000 "])
def test_no_cluster_setting_takes_a_duration_without_a_unit(name: str, value: str) -> None:
    """The number is refused although it would be in range as seconds or as milliseconds."""
    with pytest.raises(InvalidRequest, match="needs a unit"):
        with_changed_setting(DEFAULTS, name=name, value=value)


@pytest.mark.parametrize(("text", "seconds"), [("1h30m", 5400), ("10min", 600), ("90 s", 90)])
def test_a_duration_means_the_same_everywhere(text: str, seconds: int) -> None:
    """Options, the client's variable, and the settings of nodes and of the cluster share one parser."""
    assert seconds == duration(text) == parse_ttl(text)
    assert seconds == from_environment({"RAFTCACHE_ENDPOINTS": "a", "RAFTCACHE_TIMEOUT": text})["timeout"]
    assert 1000 * seconds == load(flags={"auth.grace_ms": text}).auth.grace_ms
    assert 1000 * seconds == with_changed_setting(DEFAULTS, name="heal.after", value=text).heal_after_ms


def test_choices_may_be_upper_case() -> None:
    """That holds for every option, and for the settings of nodes and of the cluster."""
    for parameter in (each for command in ALL.values() for each in command.params):
        for choice in getattr(parameter.type, "choices", ()):
            assert choice == parameter.type(choice.upper())
    config = load(flags={"log.level": "DEBUG", "node.processes": "Auto", "tls.client_auth": "OFF"})
    assert ("debug", "auto", "off") == (config.log.level, config.node.processes, config.tls.client_auth)
    assert with_changed_setting(DEFAULTS, name="read-leases", value="ON").read_leases is True
    assert 0 == ALL["backup", "expect"].params[0].type("NEVER")


def test_eviction_policies_have_their_redis_names_too() -> None:
    """Each name selects the same policy as in CONFIG SET."""
    (option,) = (each for each in ALL["namespace", "create"].params if each.name == "evict")
    assert [each.label for each in EVICTIONS.values()] == [option.type(name.upper()) for name in EVICTIONS]


def test_the_shell_passes_its_timeout_on_with_a_unit(run: Run, admin: FakeAdmin) -> None:
    """The shell repeats its own options for each command, which must accept them."""
    assert ExitCode.OK == run("shell", "--endpoints", admin.address, "--timeout", "1m", input="status\n").exit_code


def test_a_size_needs_its_unit_too(run: Run) -> None:
    """That holds for options and for the settings of the cluster."""
    for words in ("namespace set pages --max-bytes 4", "backup save backups --rate 4", "debug bench --size 4"):
        assert "needs a unit: write 4B" in run(*words.split()).stderr
    with pytest.raises(InvalidRequest, match="needs a unit: write 4B"):
        with_changed_setting(DEFAULTS, name="jobs.bytes-per-second", value="4")
