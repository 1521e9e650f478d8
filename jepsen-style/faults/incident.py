"""An incident: the files of one node are damaged, and the cluster must repair them without help.

The harness acts like systemd, not like an operator: it only restarts a process that has ended, with the same command
line. An incident is over when the cluster reports itself healthy, and the damage is gone from log, hard state and
manifests, and from every state in which it was found.
"""

import asyncio
import contextlib
import itertools
import re
import shutil
import signal
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from faults.context import NemesisContext
from faults.system.damage import (
    CUT,
    FLIP,
    HARD_STATE,
    MANIFEST,
    PARTS,
    RECORDS,
    SMALL,
    STATE,
    DamageSite,
    Records,
    contents,
    damage,
    flip_record,
    put_back,
    records,
)
from faults.system.processes import Node, wait_until

SCRUBBING = {"storage.scrub_bytes_per_second": "64MiB", "log.level": "debug"}
"""Settings for one logged pass of the scrub every second. By default, a small node waits half a minute between two
passes.
"""
REPAIR_SECONDS = 60.0
REPAIR_SECONDS_PER_KEY = 0.0005
"""The further time for each preloaded key. Finding damage may take two passes of the scrub, and its repair a snapshot."""
POLL_SECONDS = 0.2
AGING_SECONDS = 0.6
"""How long clients write, so that a copy of the files or an isolated node falls behind."""
ELECTION_SECONDS = 2.0
"""A wait of at least two election timeouts."""
RESTARTS_MAX = 5
"""More restarts of the victim than this count as a crash loop."""
MAPPED_FILE_DEATHS = (-signal.SIGBUS, -signal.SIGSEGV, -signal.SIGABRT)
"""The exit statuses of a process whose memory-mapped LMDB file was damaged."""
REPORTS = ("damage_found", "log_damaged", "metadata_lost", "state_lost", "data_quarantined")
OTHER_FILE = re.compile(r"checkpoint\.json|\.wal")


class Incident:
    """Damages the files of one node, the victim, and watches the repair.

    The methods that cause damage may leave nodes down. `repaired` restarts them.
    """

    def __init__(self, context: NemesisContext, victim: Node) -> None:
        self.victim = victim
        self.places: list[DamageSite] = []
        self.deaths: list[int] = []
        """The exit statuses of the victim's processes that ended by themselves."""
        self._context = context
        self._seconds_max = REPAIR_SECONDS + REPAIR_SECONDS_PER_KEY * context.cluster.preloaded_keys
        self._since = victim.log.stat().st_size
        self._began = time.monotonic()
        self._damaged_incarnation = 0
        """The victim's start count when it was damaged, or 0 if it was not running."""
        context.damaged.add(victim.name)

    # --- Striking -----------------------------------------------------------------------------------------------------

    async def end_process(self) -> None:
        """Ends the victim's process by SIGTERM or SIGKILL, chosen at random."""
        if self._context.random.random() < 0.5:
            await self.victim.stop()
        self._context.counts["kills"] += self.victim.kill()

    async def old_files(self) -> dict[Path, bytes]:
        """Copies the victim's files, waits until clients have written more, and returns the copies by path."""
        with self._victim_paused():
            old = contents(self.victim.data)
        await asyncio.sleep(AGING_SECONDS)
        return old

    def inject(
        self,
        ways: Sequence[str],
        parts: Sequence[str] = PARTS,
        old: dict[Path, bytes] | None = None,
        spared: Sequence[Path] = (),
    ) -> None:
        """Damages one place in the victim's files for each of `ways`, whether the node runs or not.

        `old` is an earlier result of `old_files`. Files in `spared` are not touched.
        """
        if self._context.random.random() < 0.3:
            # A replica with a damaged state gets a snapshot, which would stand in for every other repair.
            parts = [part for part in parts if part not in STATE] or parts
        with self._victim_paused():
            spared = [*spared, *(place.file for place in self.places)]
            places = damage(
                self.victim.data,
                self._context.random,
                ways,
                parts=parts,
                old=old,
                spared=spared,
                running=self.victim.running,
            )
        self.places += places
        self._damaged_incarnation = self.victim.starts if self.victim.running else 0
        self._context.counts["damaged places"] += len(places)

    def records_with(self, part: bytes) -> Records:
        """Returns the records in the victim's files whose values contain `part`."""
        with self._victim_paused():
            return {place: value for place, value in records(self.victim.data).items() if part in value}

    def lose_writes(self, earlier: Records) -> bool:
        """Puts an earlier result of `records_with` back under the running victim. Returns whether anything changed."""
        with self._victim_paused():
            places = put_back(self.victim.data, earlier)
        self.places += places
        self._damaged_incarnation = self.victim.starts
        return bool(places)

    def flip_records(self, keys: Iterator[bytes], count: int) -> None:
        """Flips a bit in `count` records of the victim, under the next of the record keys `keys` that it has stored."""
        with self._victim_paused():
            stored = {key: (file, value) for (file, key), value in records(self.victim.data).items()}
            flips = (
                flip_record(stored[key][0], key, stored[key][1], self._context.random, running=self.victim.running)
                for key in keys
                if key in stored
            )
            self.places += itertools.islice(filter(None, flips), count)
        self._damaged_incarnation = self.victim.starts if self.victim.running else 0

    async def damage_last_witness(self, ways: Sequence[str], parts: Sequence[str] = PARTS) -> None:
        """Kills the leader, and damages the victim while it is the only other node with the newest writes.

        If the victim hides its damage, the others elect a leader without these writes. NATS lost acknowledged writes to
        one flipped bit in this way.
        """
        context, victim = self._context, self.victim
        leader, *others = context.random.sample(
            [node for node in context.nodes if node is not victim], len(context.nodes) - 1
        )
        await context.cluster.transfer_leaderships(leader)
        context.network.separate([node.name for node in others], [leader.name, victim.name])
        await asyncio.sleep(AGING_SECONDS)
        context.counts["kills"] += leader.kill()
        await victim.stop()
        self.inject(ways, parts)
        for link in context.network.between():
            link.reset()  # Or the proxies would deliver what they have held back.
        await context.network.heal()
        await victim.start(wait=False)
        await victim.wait_ready(may_die=True)
        await asyncio.sleep(ELECTION_SECONDS)

    async def damage_states_beside_dead_node(self) -> None:
        """Kills the leader for good, and flips a bit in each state of the only other node that has its newest writes.

        That node cannot lead without a state, and the third node cannot win its vote with a shorter log. The method
        returns when the two have nevertheless elected leaders and replaced the damaged states.

        Raises: `TimeoutError` if they do not.
        """
        await self.damage_last_witness([FLIP] * (self._context.cluster.shards + 1), [RECORDS])
        await self._context.cluster.until(lambda info: all(shard.leader for shard in info.shards), "leaders")
        await wait_until(lambda: not self._unrepaired(), "a repair beside a dead node", self._seconds_max)

    async def lose_manifest(self) -> None:
        """Flips a bit in each copy of one replica's manifest."""
        await self.end_process()
        directories = sorted(self.victim.data.glob("replicas/*"))
        directories.remove(self._context.random.choice(directories))
        spared = [file for directory in directories for file in directory.iterdir()]
        self.inject([FLIP], [MANIFEST], spared=spared)
        self.inject([FLIP], [MANIFEST], spared=spared)

    async def lose_votes(self) -> None:
        """Flips a bit in each copy of the hard state."""
        await self.end_process()
        self.inject([FLIP], [HARD_STATE])
        self.inject([FLIP], [HARD_STATE])

    async def restore_directory(self) -> None:
        """Replaces the whole data directory by an old copy."""
        copy = self.victim.directory / "copy"
        with self._victim_paused():
            shutil.copytree(self.victim.data, copy)
        await asyncio.sleep(AGING_SECONDS)
        await self.lose_directory()
        copy.rename(self.victim.data)

    async def lose_directory(self) -> None:
        """Deletes the whole data directory."""
        await self.end_process()
        self.victim.wipe()
        self._context.counts["lost disks"] += 1
        self._began = time.monotonic()

    @contextlib.contextmanager
    def _victim_paused(self) -> Iterator[None]:
        self.victim.pause()
        try:
            yield
        finally:
            self._since, self._began = self.victim.log.stat().st_size, time.monotonic()
            self.victim.resume()

    # --- Watching -----------------------------------------------------------------------------------------------------

    async def repaired(self) -> float:
        """Restarts nodes that end, until the damage is repaired. Returns the seconds since the damage.

        Raises: `TimeoutError` if it is not repaired in time; `RuntimeError` if another node crashes, or the victim does
        too often.
        """
        while True:
            await self._supervise()
            # The node may report more damage until it has read everything, so the repairs are checked last.
            missing = await self._unfinished_checks()
            if left := self._unrepaired():
                missing = f"not repaired: {', '.join(left)}"
            if not missing:
                return time.monotonic() - self._began
            if time.monotonic() - self._began > self._seconds_max:
                raise TimeoutError(f"{self._seconds_max:.0f} s after the damage to {self.victim.name}: {missing}")
            await asyncio.sleep(POLL_SECONDS)

    def _unrepaired(self) -> list[str]:
        """Returns the damaged places that must be repaired and are not yet.

        Damage to a state need not be if it hit unused bits of a page, which shows in that the node never reports it.
        """
        due = [each for each in self.places if each.part != SMALL and (each.part not in STATE or self._named(each))]
        return [str(each) for each in due if self.remains(each)]

    def remains(self, place: DamageSite) -> bool:
        """Whether the damage is still in the victim's files. A node that has started over has new ones of the same names."""
        return place.remains() and not self.victim.events("data_quarantined", since=self._since)

    async def _unfinished_checks(self) -> str:
        """Returns why the cluster is unhealthy or the victim may not have read the damaged places, or an empty string.

        A new process reads them in the verification that follows its start. One that keeps running needs a whole pass of
        the scrub, after the one in progress.
        """
        is_unread = not all(map(self.reported, self.places))
        has_restarted = self._damaged_incarnation != self.victim.starts
        if is_unread and not has_restarted and len(self.victim.events("scrub_finished", since=self._since)) < 2:
            return "the scrub does not finish"
        return await self._context.cluster.health_problem(verified=is_unread and has_restarted)

    async def _supervise(self) -> None:
        for node in self._context.nodes:
            status = node.exit_status
            if status is not None and status not in (0, -signal.SIGKILL):
                self.deaths.append(status)
                if node is not self.victim or len(self.deaths) > RESTARTS_MAX:
                    raise RuntimeError(f"{node.name} ends with {status}: {node.tail(2)}")
            if status is not None:
                await node.start(wait=False)

    def reported(self, place: DamageSite) -> bool:
        """Whether the victim has named the file as damaged, or has died or started over because of it."""
        events = self.victim.events(*REPORTS, since=self._since)
        if place.file.suffix == ".wal" and any(event["event"] == "data_quarantined" for event in events):
            return True  # Peers have noticed that the log ends too early.
        if place.part not in STATE or self._named(place):
            return self._named(place)
        # A death does not say of which file, and counts for one.
        suspect = max((each for each in self.places if each.part in STATE), key=lambda each: each.way == CUT)
        if place is suspect and set(self.deaths) & set(MAPPED_FILE_DEATHS):
            return True
        # A read that fails names the replica. So does a state that is given up because of another file.
        lost = [str(each["replica"]) for each in events if "replica" in each and not OTHER_FILE.search(each["reason"])]
        return place.file.parts[-3] in lost or str(place.file.parent) in str(events)

    def _named(self, place: DamageSite) -> bool:
        """Whether the victim has logged the path of the damaged file as damaged."""
        events = self.victim.events(*REPORTS, since=self._since)
        return any(re.search(rf"{re.escape(str(place.file))}(?!\.\w)", str(event)) for event in events)
