"""An unknown command is refused with the name of the right one."""

import pytest

from raftcache.cli.suggestions import SYNONYMS
from raftcache.cli.toolkit.exits import ExitCode
from tests.framework.cli.shell import Run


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
        ("snapshot save backups", "backup save"),
        ("leader transfer 1", "shard transfer-leader"),
        ("log dump data", "debug log"),
        ("help login", "auth login"),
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
