"""Commands that are very long, or that Redis replicates in an unusual form, pass through a real follower."""

import pytest

from raftcache.toolkit.exits import ExitCode
from tests.framework.migration.follower import assert_same_data, following
from tests.framework.migration.nodes import DestinationCluster
from tests.framework.migration.sources import running_source

pytestmark = pytest.mark.long

COUNT = 20_000
"""More words than a gRPC request may have fields."""
NAMES = [f"k{number}" for number in range(COUNT)]
IDS = [f"{number}-0" for number in range(1, COUNT + 1)]


def test_long_commands_are_replayed(node: DestinationCluster) -> None:
    """A stream entry with as many fields also arrives in the snapshot, and by a plain import."""
    with running_source(name="redis-8") as source:
        source.call("XADD", "wide", "1-1", *NAMES)
        node.run("import", source.url)
        assert 1 == assert_same_data(source.port, node.port)
        node.reset()
        fill = "for n = 1, ARGV[1] do redis.call('xadd', 's', n, 'f', 'v') end"
        source.call("EVAL", fill, 0, COUNT)
        commands = [
            ["XADD", "wide", "*", *NAMES],
            *[["SADD", "set", "a"], ["SUNIONSTORE", "union", "set", *NAMES], ["SDIFFSTORE", "rest", "set", *NAMES]],
            ["ZUNIONSTORE", "scores", COUNT + 1, "set", *NAMES, "WEIGHTS", *range(1, COUNT + 2)],
            *[["PFADD", "hll", *NAMES], ["PFMERGE", "merged", "hll", *NAMES]],
            ["BITFIELD", "bits", "OVERFLOW", "SAT", *(w for n in range(COUNT) for w in ("INCRBY", "u8", n % 999, 7))],
            *[["BITOP", operation, operation, "bits", *NAMES] for operation in ("OR", "DIFF", "ONE")],
            ["GEOADD", "geo", *(word for n, name in enumerate(NAMES) for word in (n / 999, n / 777, name))],
            *[["XGROUP", "CREATE", "s", "g", 0], ["XCLAIM", "s", "g", "c", 0, *IDS, "FORCE", "JUSTID"]],
            ["XACKDEL", "s", "g", "DELREF", "IDS", COUNT - 99, *IDS[99:]],
            ["XDELEX", "s", "IDS", COUNT - 9, *IDS[9:]],
        ]
        with following(source.url, node.endpoints) as follower:
            follower.wait_in_sync()
            for command in commands:
                source.call(*command)
            follower.finish()
        assert 13 == assert_same_data(source.port, node.port)


def test_a_repeated_idempotent_entry_is_added_once(node: DestinationCluster) -> None:
    """Redis replicates the repetition too, with `*` as its id. The ids that recognize it are lost, also from a snapshot,
    and the exit code says so.
    """
    with running_source(name="redis-8") as source, following(source.url, node.endpoints) as follower:
        follower.wait_in_sync()
        for option in [("IDMP", "producer", "first"), ("IDMPAUTO", "producer")] * 2:
            source.call("XADD", "s", *option, "*", "f", "v")
        source.call("XCFGSET", "s", "IDMP-MAXSIZE", 5)
        source.call("XADD", "s", "IDMP", "producer", "last", "*", "f", "v")
        assert ExitCode.FAILURE == follower.interrupt()
        assert source.call("XRANGE", "s", "-", "+") == node.call("XRANGE", "s", "-", "+")
        assert (3, True) == (node.call("XLEN", "s"), "left out of the key s: the ids" in follower.output)
        with following(source.url, node.endpoints, "--yes") as again:
            again.wait_in_sync()
            assert ExitCode.FAILURE == again.interrupt()
    assert (3, True) == (node.call("XLEN", "s"), "left out of the key s: " in again.output)
