"""An unknown command is refused with the name of the right one."""

import pytest

from raftcache.cli.suggestions import SYNONYMS
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.shell import Run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("statsu", "status"),
        ("shard lsit", "shard list"),
        ("set k v", "put"),
        ("LS", "scan"),
        ("GET k", "get"),
        ("node add a:7401", "node join"),
        ("-o json member list", "node list"),
        ("member add n4", "node join"),
        ("user create ada", "auth user add"),
        ("namespace rm pages", "namespace drop"),
        ("cluster status", "status"),
        ("dev status", "dev ps"),
        ("snapshot save backups", "backup save"),
        ("leader transfer 1", "shard transfer-leader"),
        ("log dump data", "debug log"),
        ("help login", "auth login"),
        ("help node-lost", "help membership"),
        ("help ssl", "help tls"),
        ("gte k", "get"),
        ("mset a b", "put"),
        ("cluster meet a 7401", "node join"),
    ],
)
def test_a_guess_is_answered_with_the_whole_command(typed: str, meant: str, run: Run) -> None:
    """Typos, other stores' names and other verbs are corrected at every level."""
    result = run(*typed.split())
    assert (ExitCode.USAGE, "") == (result.exit_code, result.stdout)
    assert f"Did you mean `raftcache {meant}`?" in result.stderr


def test_every_synonym_is_refused_with_its_command(run: Run) -> None:
    """No synonym is a command itself, or is listed twice."""
    for line, names in SYNONYMS.items():
        for name in names:
            assert f"Did you mean `raftcache {line}`?" in run(*name.split()).stderr, name


def test_a_word_without_a_match_points_to_the_help_of_its_group(run: Run) -> None:
    """The command that deletes keys is not offered to somebody who wants to delete a backup."""
    told = run("backup", "del", "old").stderr
    assert ("Did you mean" in told, " backup --help" in told or " backup -h" in told) == (False, True)


@pytest.mark.parametrize("typed", ["hset h f v", "HDEL h f", "lpush l v", "sadd s m", "zrange z 0 1", "eval x 0"])
def test_a_command_that_only_the_redis_port_has_points_there(typed: str, run: Run) -> None:
    """By spelling, HDEL would lead to `del`, which deletes whole keys."""
    told = run(*typed.split()).stderr
    assert (False, True) == ("Did you mean" in told, "`raftcache help redis`" in told)


@pytest.mark.parametrize(("typed", "wrong"), [("member promote n4", "remove"), ("compact 5", "namespace")])
def test_a_few_common_letters_are_no_typo(typed: str, wrong: str, run: Run) -> None:
    """Somebody who wants to promote a node is not told to remove it."""
    assert wrong not in run(*typed.split()).stderr


@pytest.mark.parametrize(
    ("typed", "ending"),
    [
        ("--cacert ca.crt get k", "Did you mean '--tls-ca'?"),
        ("get k --cacert=ca.crt", "Did you mean '--tls-ca'?"),
        ("node list -w json", "Did you mean '--output'?"),
        ("-p 7400 get k", "Did you mean '--endpoints'?"),
        ("put k v --expected-file f", "Did you mean '--if-value-file'?"),
        ("debug recover --confirm 1", "Did you mean '--yes'?"),
        ("get k --prefix", "deletes."),
    ],
)
def test_an_option_of_another_tool_or_release_is_answered_with_ours(typed: str, ending: str, run: Run) -> None:
    """By spelling, `--cacert` would lead to the client's own certificate."""
    assert run(*typed.split()).stderr.rstrip().endswith(ending)


def test_an_option_that_the_command_lacks_is_not_suggested(run: Run) -> None:
    """A node has no endpoints."""
    assert "--endpoints" not in run("serve", "-p", "7400").stderr
