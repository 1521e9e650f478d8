"""Range deletes through both clients and the command line."""

from typing import Any

import pytest
from click.testing import CliRunner

from raftcache import AmbiguousResult, Client, InvalidRequest, ops
from raftcache.cli.ranges import delete_range
from tests.client.conftest import PATIENCE_SECONDS
from tests.support.cluster import Cluster


async def test_a_prefix_is_deleted_with_progress(rc: Any) -> None:
    """Its neighbours stay, and an empty prefix does not mean every key."""
    await rc.batch([ops.put(key, b"") for key in ["doomed", "doomed;", *(f"doomed:{n}" for n in range(40))]])
    told: list[int] = []
    assert await rc.delete_range(prefix="doomed:", progress=told.append) == told[-1] > told[0]
    with pytest.raises(InvalidRequest, match="neither start nor end"):
        await rc.delete_range(prefix="")
    assert [b"doomed", b"doomed;"] == [entry.key async for entry in rc.scan(prefix="doomed")]
    assert await rc.random_key()


def test_a_range_delete_that_stops_halfway_says_so(cluster: Cluster) -> None:
    """It has had an effect, so its error is not definite. Another one deletes the rest."""
    with Client(cluster.endpoints, timeout=PATIENCE_SECONDS) as client:
        client.batch([ops.put(f"half:{n}", b"") for n in range(40)])
        with pytest.raises(AmbiguousResult, match="repeat it"):
            client.delete_range(prefix="half:", progress=lambda _: client.close())
    with Client(cluster.endpoints, timeout=PATIENCE_SECONDS) as client:
        assert 0 < client.count(prefix="half:") < 40
        client.delete_range(prefix="half:")
        assert 0 == client.count(prefix="half:")


@pytest.mark.parametrize("words", [[], ["--prefix="], ["--from=a", "--to="], ["--prefix=a", "--all"]])
def test_the_command_guesses_no_range(words: list[str]) -> None:
    """A script's unset variable deletes nothing."""
    result = CliRunner().invoke(delete_range, [*words, "--endpoints=127.0.0.1:1"])
    assert (2, True) == (result.exit_code, "none of them may be empty" in result.output)
