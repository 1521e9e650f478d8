"""Requests the pages that a leader call will probably need, once it has met one that is not cached.

Without this, a pipeline of a hundred commands on cold keys would wait for the disk a hundred times in a row.
"""

from collections.abc import Iterator
from itertools import islice
from random import Random

from raftcache.errors import DeadlineExpired, NotCached, RaftCacheError
from raftcache.flow_control.time_budget import TimeBudget
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.command_table import CommandTable, RequiredRight
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.limits import CostMeter
from raftcache.redis.runtime.pacing import SteppedReply
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE


class ReadAhead:
    """Remembers, across the runs of one call, which of its pages have been requested."""

    def __init__(self, env: ExecutionEnv, call: LeaderCall) -> None:
        self.restarts = 0
        """How many runs have ended at a page that was not cached."""
        self._env = env
        self._call = call
        self._unrequested_keys: Iterator[bytes] | None = None
        self._requested_keys: list[bytes] = []
        self._untried: list[int] | None = None
        """The positions of the commands that may still need pages from the disk, in descending order."""
        self._seed = 0

    def repeatable_random(self, source: Random) -> Random:
        """Returns a generator that gives the same numbers in every further run. A command such as SPOP must choose the
        elements again whose pages it has requested.
        """
        self._seed = self._seed or source.getrandbits(60)
        return Random(self._seed)

    def on_commands_changed(self) -> None:
        self._untried = self._unrequested_keys = None

    def request(self, table: CommandTable, reader: ReplicaReader, position: int, budget: TimeBudget) -> None:
        """Requests the pages of the next keys that the call names, and of the commands after the one at `position`.

        Raises: `Unavailable`; `DeadlineExpired` if the disk hangs.
        """
        env, call = self._env, self._call
        if env.node.env.prefetcher.pending_ns() >= env.settings.deadline_ns:
            raise DeadlineExpired("the disk is not responding")
        unrequested = self._unrequested_keys = self._unrequested_keys or table.keys_of(call)
        missing = [key for key in self._requested_keys if not reader.request(key, call.namespace)]
        later = islice(unrequested, 2 * LOOKUPS_AT_ONCE - len(missing))
        self._requested_keys = missing + [key for key in later if not reader.request(key, call.namespace)]
        if position + 1 < len(call.commands):
            # Unlike `reader`, a new one never waits for a page.
            probe = ReplicaReader(env.node.require_engine(), call.shard, env.clock.monotonic_ns(), reader.read_index)
            self._try_later_commands(table, probe, position, budget)

    def _try_later_commands(self, table: CommandTable, reader: ReplicaReader, running: int, budget: TimeBudget) -> None:
        """Has the next commands request their first pages of collections, by running one step of each on a view that
        is then dropped.
        """
        call, meter = self._call, CostMeter(self._env, self._call.user, 0)
        untried = list(range(len(call.commands) - 1, 0, -1)) if self._untried is None else self._untried
        while untried and untried[-1] <= running:
            untried.pop()
        missing: list[int] = []
        for count in range(min(LOOKUPS_AT_ONCE, len(untried))):
            if count >= LOOKUPS_AT_ONCE // 8 and budget.spent():
                break
            position = untried.pop()
            try:
                command = table.find(call.commands[position])
                if command.fast_path is None and command.needs is not RequiredRight.EVAL:
                    reply = table.run(SlotView(BatchView(reader, [call]), call, meter), call.commands[position])
                    if isinstance(reply, SteppedReply):
                        reply.step()
            except NotCached:
                missing.append(position)
            except (CommandError, RaftCacheError):
                pass  # The real run reports it.
            finally:
                meter.restart()
                meter.close()
        self._untried = untried + missing[::-1]
