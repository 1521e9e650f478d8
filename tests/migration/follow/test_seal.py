"""The holder of a seal, with a cluster that the test plays."""

from contextlib import closing
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from raftcache.catalog.seals import SEAL_SECONDS
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import Unavailable
from raftcache.migration.follow import seal
from raftcache.migration.keys.namespace_commands import Command


def test_the_seal_is_renewed_in_the_background_even_after_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise it would lapse in any copy that takes more than 30 s."""
    monkeypatch.setattr(seal, "RENEW_SECONDS", 0.001)
    sent = SimpleQueue[Command]()

    def fail(command: Command) -> None:
        sent.put(command)
        raise Unavailable("no leader")

    with closing(seal.SealHolder([], lambda _: 1, fail)) as holder:
        holder.take()
        renewal = [b"MIGRATION", b"RENEW", holder.writer.partition(":")[0].encode(), b"0"]
        assert [renewal] * 2 == [sent.get(timeout=60) for _ in range(2)]


def test_a_new_follower_outwaits_a_seal_that_two_changes_of_leader_have_prolonged(monkeypatch):
    """Each new leader of the catalog counts the time of a seal afresh, and the balancer may move it at any moment."""
    slept = []
    monkeypatch.setattr(seal.signals, "sleep", slept.append)
    monkeypatch.setattr(seal, "SystemClock", lambda: Mock(monotonic_ns=lambda: sum(slept) * NS_PER_SECOND))
    with closing(seal.SealHolder([], lambda _: int(sum(slept) >= 3 * SEAL_SECONDS), lambda _: 1)) as holder:
        holder.take()
    assert 3 * SEAL_SECONDS == sum(slept)
