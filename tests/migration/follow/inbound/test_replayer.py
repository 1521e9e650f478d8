"""What the commands of a replication stream do to the destination and to the index of deadlines."""

from contextlib import closing
from itertools import product
from random import Random

import pytest

from raftcache.migration.follow.inbound.batches import BATCH_WEIGHT_MAX
from raftcache.migration.follow.inbound.normalization import _REWRITES
from raftcache.migration.follow.inbound.replayer import Replayer
from raftcache.toolkit.exits import CliError
from tests.framework.migration.fake_destination import FakeDestination


def replayed(stream: str, *, only: int | None = None, ttls: tuple[int, ...] = ()) -> list[str]:
    """Returns what the destination gets for `stream` and for the release at the end. `ttls` is its reply to HPTTL."""
    destination, omitted = FakeDestination(only), []
    destination.replies = [ttls]
    with closing(destination.index) as index:
        replayer = Replayer(destination, index, destination.end_transaction, lambda key, _: omitted.append(key))
        for command in stream.split("; "):
            replayer.replay(command.encode().split())
        index.release_all()
    return destination.take() + [f"omitted from {key.decode()}" for key in omitted]


def test_a_batch_may_end_only_between_transactions() -> None:
    """The pieces of one command belong together too, unless they exceed a batch."""
    expected = ["0 INCR a", "1 INCR b", "end", "1 DEL a", "1 DEL b", "end"]
    assert expected == replayed("MULTI; INCR a; SELECT 1; INCR b; EXEC; DEL a b")
    assert BATCH_WEIGHT_MAX == replayed("DEL" + " a" * (BATCH_WEIGHT_MAX + 1)).index("end")


@pytest.mark.parametrize(
    ("stream", "expected"),
    [
        ("HSETEX h PXAT 5 FIELDS 1 f v", "HSETEX h PXAT held FIELDS 1 f v; HPEXPIREAT h 5 XX FIELDS 1 f"),
        ("SET a v PXAT 5; RENAME a a", "SET a v PXAT held; RENAME a a; PEXPIREAT a 5 XX"),
        ("PEXPIREAT a 5; RENAME a b", "PEXPIREAT a held; RENAME a b; PEXPIREAT b 5 XX"),
        ("PEXPIREAT a 5; DEL a", "PEXPIREAT a held; DEL a"),
        ("PEXPIREAT a 5; FLUSHDB", "PEXPIREAT a held; emptied"),
    ],
)
def test_a_near_deadline_is_held_and_released_where_it_ends_up(stream: str, expected: str) -> None:
    """A release that is missing would leave a key for decades."""
    assert expected == "; ".join(each.removeprefix("0 ") for each in replayed(stream) if each != "end")


@pytest.mark.parametrize(
    ("condition", "fields"),
    [("NX", "1 none"), ("XX", "2 early late"), ("GT", "1 early"), ("lt", "2 late none"), ("XX LT", "1 late")],
)
def test_a_condition_on_several_fields_is_decided_by_their_real_deadlines(condition: str, fields: str) -> None:
    """Valkey also sends the fields for which the condition has failed. In the cluster both deadlines are held."""
    stream = "HPEXPIREAT h 4 FIELDS 1 early; HPEXPIREAT h 6 FIELDS 1 late; "
    stream += f"HPEXPIREAT h 5 {condition} FIELDS 3 early late none"
    assert f"0 HPEXPIREAT h held FIELDS {fields}" == replayed(stream, ttls=(10**12, 10**12, -1))[4]


def test_one_followed_database_ignores_the_others_and_the_libraries() -> None:
    """A swap with another database would bring keys that the follower has never seen."""
    assert {"end"} == set(replayed("SET a 1; FUNCTION FLUSH; SWAPDB 0 1; FLUSHDB", only=3))
    with pytest.raises(CliError, match="only one of the databases 0 and 3"):
        replayed("SWAPDB 0 3", only=3)


@pytest.mark.parametrize("only", [None, 3])
@pytest.mark.parametrize("command", ["EMPTY_CACHE", "EMPTY_CACHE async"])
def test_a_renamed_flush_is_named_in_any_database(command: str, only: int | None) -> None:
    """It may be FLUSHALL. An unknown command with a key concerns only its own database."""
    with pytest.raises(CliError, match=f"cannot apply `{command}`: .* renamed"):
        replayed(command, only=only)
    assert ["end"] == replayed("VADD k", only=3)


def test_idempotent_entries_are_copied_and_reported() -> None:
    """The application would fail after the switch."""
    stream = "XADD a 1-1 IDMP v; XADD b IDMPAUTO p 1-1 f v; XADD c IDMP p i * f v"
    copied = ["0 XADD a 1-1 IDMP v", "end", "0 XADD b 1-1 f v", "end", "end"]
    assert [*copied, "omitted from b", "omitted from c"] == replayed(stream)


@pytest.mark.slow
def test_a_malformed_command_is_queued_or_named_but_never_a_traceback() -> None:
    """Every known command gets random arguments, and none at all."""
    draw, destination, errors = Random(0), FakeDestination(None), 0
    words = b"k 0 1 1 2 -1 x FIELDS FIELDS IDS MEMBERS PXAT GT IFEQ MAXLEN = IDMP DB LOAD RESTORE".split()
    destination.swap_databases = destination.change_libraries = lambda *_: None
    destination.read = lambda database, *commands: [
        {b"DUMP": None, b"PEXPIRETIME": -1}.get(each[0], [5] * (len(each) - 4)) for each in commands
    ]
    with closing(destination.index) as index:
        replayer = Replayer(destination, index, destination.end_transaction, lambda *_: None)
        for name, count in product(_REWRITES, [0, *[1, 2, 3, 4, 5, 6] * 40]):
            command = [name, *draw.choices(words, k=count)]
            try:
                replayer.replay(command)
            except CliError as error:
                assert f"cannot apply `{name.decode()}" in error.message, command
                errors += 1
    assert errors > 1000


@pytest.mark.parametrize(
    ("line", "may_differ"),
    [
        ("XTRIM s MAXLEN 1 acked", True),
        ("XADD s DELREF MAXLEN 1 1-1 f v", True),
        ("XDELEX s IDS 1 1-1 ACKED", True),
        ("XADD ACKED MAXLEN 1 1-1 ACKED DELREF", False),
        ("XACKDEL s g KEEPREF IDS 1 1-1", False),
    ],
)
def test_deleting_by_references_requires_a_full_comparison(line: str, may_differ: bool) -> None:
    """A key or a field with the name of such an option does not."""
    destination = FakeDestination(None)
    with closing(destination.index) as index:
        replayer = Replayer(destination, index, destination.end_transaction, lambda *_: None)
        replayer.replay(line.encode().split())
    assert may_differ == replayer.may_differ
