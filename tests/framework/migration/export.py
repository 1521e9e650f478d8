"""`raftcache export --follow` as a process that reports and checks more often than usual, so that tests wait less."""

from collections.abc import Sequence
from contextlib import AbstractContextManager

from tests.framework.migration.follower import RunningFollower, following
from tests.framework.migration.nodes import DestinationCluster

FULL_COMPARISON = "will compare all keys"
"""Part of the warning that Redis' counters no longer prove that nobody else has written."""
_OFTEN = ("progress.PROGRESS_EVERY_NS = 3 * 10**8", "outbound.CHECK_EVERY_NS = 3 * 10**8")


def exporting(
    url: str, node: DestinationCluster, *options: str, patches: Sequence[str] = (), **variables: str
) -> AbstractContextManager[RunningFollower]:
    """Is `following` for an export from the cluster of `node`."""
    return following(url, node.endpoints, *options, command="export", patches=[*_OFTEN, *patches], **variables)
