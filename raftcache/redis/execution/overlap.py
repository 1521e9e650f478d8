"""Lets a batch run while the commits of earlier batches of its slot are still in flight.

A commit takes a round trip to the followers and a sync. If a slot stood still meanwhile, a call would often wait for two
commits instead of one. So the next batch starts as soon as the last has submitted its commit. The replica's state does
not show that commit yet, so a call that read one of its keys would be certain to conflict. Such a call is stopped with
`KeyInFlight` instead, and waits for the commit, while the calls on other keys pass it.

This only avoids useless work. If a key were missed here, the condition of the later commit would fail.
"""

from collections import deque
from itertools import islice

from raftcache.errors import KeyInFlight
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.command_table import CommandTable
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE


class Overlap:
    """What one batch must know of the earlier batches of its slot, and what the later ones must know of it."""

    def __init__(self) -> None:
        self.earlier: list[Overlap] = []
        """The batches that were committing when this one began, for as long as it runs."""
        self.keys: set[bytes] | None = None
        """The keys that later batches must not read, or None while no later batch may begin."""
        self.scripts: set[bytes] = set()
        """The sources of the scripts that have met one of `keys` while they ran."""
        self.waiting: deque[RunningCall] = deque()
        """The calls that return to the slot's queue when this batch ends. Besides calls of later batches, these are its
        own calls that `RerunPolicy` has set aside.
        """
        self.has_ended = False

    def check_call(self, table: CommandTable, view: BatchView, call: LeaderCall) -> None:
        """Raises `KeyInFlight` if a run of `call` would probably end with that error: one of the first keys that it
        names is in flight, or it has a script that has met such a key in another call.
        """
        for key in islice(table.keys_of(call), LOOKUPS_AT_ONCE):
            view.check_not_in_flight(key)
        for batch in reversed(self.earlier):
            scripts = batch.scripts
            if scripts and any(len(each) > 2 and each[1] in scripts for each in call.commands[:LOOKUPS_AT_ONCE]):
                view.awaited_keys = batch.keys
                raise KeyInFlight("the script has read a key that an earlier commit is changing")
