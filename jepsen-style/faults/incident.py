"""An incident: the files of one node are damaged, and the cluster is left to repair them.

The harness is a supervisor and no operator: it starts a process that has ended, with the same command line, and nothing else.
An incident is over when the cluster says that it is healthy, and the damage is gone from the files that hold promises.
"""

import asyncio
import contextlib
import re
import shutil
import signal
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from faults.scene import NemesisContext
from faults.system.damage import CHECKPOINT, CUT, FLIP, HARD_STATE, LIVE, PARTS, SMALL, Place, contents, damage
from faults.system.processes import Node

SCRUBBING = {"storage.scrub_bytes_per_second": "64MiB", "log.level": "debug"}
"""A pass every second, and a line for each: by default a small node waits half a minute between two."""
REPAIR_SECONDS = 60.0
LOOK_SECONDS = 0.2
AGING_SECONDS = 0.6
"""For clients to write what a copy, or a node that is cut off, then lacks."""
ELECTION_SECONDS = 2.0
"""Two election timeouts at least."""
RESTARTS_MAX = 5
"""Beyond them it is a crash loop."""
MAPPED_FILE_DEATHS = (-signal.SIGBUS, -signal.SIGSEGV, -signal.SIGABRT)
"""How LMDB ends a process whose file was damaged under it."""
REPORTS = ("damage_found", "log_damaged", "metadata_lost", "state_lost", "data_quarantined")
OTHER_FILE = re.compile(r"no checkpoint|/checkpoints/|\.wal|entry \d|has grown")


class Incident:
    """See the module. The methods that strike leave nodes down; `repaired` starts them."""

    def __init__(self, scene: NemesisContext, victim: Node) -> None:
        self.victim = victim
        self.places: list[Place] = []
        self.deaths: list[int] = []
        """How the victim's processes ended by themselves."""
        self._scene = scene
        self._since = victim.log.stat().st_size
        self._began = time.monotonic()
        self._struck_life = 0
        """The start of the process that ran when it was struck; 0: none ran."""
        scene.damaged.add(victim.name)

    # --- Striking -----------------------------------------------------------------------------------------------------

    async def end_process(self) -> None:
        """By SIGTERM or kill -9."""
        if self._scene.dice.random() < 0.5:
            await self.victim.stop()
        self._scene.counts["kills"] += self.victim.kill()

    async def old_files(self) -> dict[Path, bytes]:
        """The victim's files as they were some writes ago."""
        with self._standing_still():
            old = contents(self.victim.data)
        await asyncio.sleep(AGING_SECONDS)
        return old

    def strike(self, ways: Sequence[str], parts: Sequence[str] = PARTS, old: dict[Path, bytes] | None = None) -> None:
        """Damages places of the victim, whether it runs or not."""
        if self._scene.dice.random() < 0.5:
            # A replica without a checkpoint gets a snapshot, which would stand in for every other repair.
            parts = [part for part in parts if part != CHECKPOINT]
        if old and self.victim.running:
            # Not survived: valid old pages under a running LMDB (docs/operating/faults.md).
            old = {file: content for file, content in old.items() if file.suffix != ".mdb"}
        with self._standing_still():
            spared = [place.file for place in self.places]
            places = damage(self.victim.data, self._scene.dice, ways, parts=parts, old=old, spared=spared)
        self.places += places
        self._struck_life = self.victim.starts if self.victim.running else 0
        self._scene.counts["damaged places"] += len(places)

    async def strike_last_witness(self, ways: Sequence[str]) -> None:
        """Only the victim and a dead leader have the newest writes. If the victim hides its damage, the others elect a leader
        without them: so NATS lost acknowledged writes to one flipped bit."""
        scene, victim = self._scene, self.victim
        leader, *others = scene.dice.sample([node for node in scene.nodes if node is not victim], len(scene.nodes) - 1)
        await scene.cluster.lead_from(leader)
        scene.network.separate([node.name for node in others], [leader.name, victim.name])
        await asyncio.sleep(AGING_SECONDS)
        scene.counts["kills"] += leader.kill()
        await victim.stop()
        self.strike(ways)
        for link in scene.network.between():
            link.reset()  # Or the proxies would deliver what they have held back.
        await scene.network.heal()
        await victim.start(wait=False)
        await victim.wait_ready(may_die=True)
        await asyncio.sleep(ELECTION_SECONDS)

    async def lose_votes(self) -> None:
        """A flipped bit in each copy of the hard state."""
        await self.end_process()
        self.strike([FLIP], [HARD_STATE])
        self.strike([FLIP], [HARD_STATE])

    async def restore_directory(self) -> None:
        """An old copy takes the place of the whole directory."""
        copy = self.victim.directory / "copy"
        with self._standing_still():
            shutil.copytree(self.victim.data, copy)
        await asyncio.sleep(AGING_SECONDS)
        await self.lose_directory()
        copy.rename(self.victim.data)

    async def lose_directory(self) -> None:
        """The disk is empty."""
        await self.end_process()
        self.victim.wipe()
        self._scene.counts["lost disks"] += 1
        self._began = time.monotonic()

    @contextlib.contextmanager
    def _standing_still(self) -> Iterator[None]:
        self.victim.pause()
        try:
            yield
        finally:
            self._since, self._began = self.victim.log.stat().st_size, time.monotonic()
            self.victim.resume()

    # --- Watching -----------------------------------------------------------------------------------------------------

    async def repaired(self) -> float:
        """Supervises until it is over. Returns the seconds since the damage. Raises: `TimeoutError`, `RuntimeError`."""
        while True:
            await self._supervise()
            if self._unread():
                missing = "the scrub does not finish"
            elif left := [str(each) for each in self.places if each.part not in (LIVE, SMALL) and each.remains()]:
                missing = f"not repaired: {', '.join(left)}"
            elif not (missing := await self._scene.cluster.ailment()):
                return time.monotonic() - self._began
            if time.monotonic() - self._began > REPAIR_SECONDS:
                raise TimeoutError(f"{REPAIR_SECONDS:.0f} s after the damage to {self.victim.name}: {missing}")
            await asyncio.sleep(LOOK_SECONDS)

    def _unread(self) -> bool:
        """A start verifies all that it uses. A process that lives on needs a whole pass of the scrub, after the one under way."""
        if self._struck_life != self.victim.starts or all(map(self.reported, self.places)):
            return False
        return len(self.victim.events("scrub_finished", since=self._since)) < 2

    async def _supervise(self) -> None:
        for node in self._scene.nodes:
            status = node.exit_status
            if status is not None and status not in (0, -signal.SIGKILL):
                self.deaths.append(status)
                if node is not self.victim or len(self.deaths) > RESTARTS_MAX:
                    raise RuntimeError(f"{node.name} ends with {status}: {node.tail(2)}")
            if status is not None:
                await node.start(wait=False)

    def reported(self, place: Place) -> bool:
        """Whether the victim has named the file as damaged, or has died or started over because of it."""
        events = self.victim.events(*REPORTS, since=self._since)
        if place.file.suffix == ".wal" and any(event["event"] == "data_quarantined" for event in events):
            return True  # Peers have noticed that the log ends too early.
        if place.part != LIVE:
            return any(re.search(rf"{re.escape(str(place.file))}(?!\.\w)", str(event)) for event in events)
        # A death does not say of which file, and counts for one.
        suspect = max((each for each in self.places if each.part == LIVE), key=lambda each: each.way == CUT)
        if place is suspect and set(self.deaths) & set(MAPPED_FILE_DEATHS):
            return True
        # A read that fails names the replica. So does a state that is given up because of another file.
        lost = [str(each["replica"]) for each in events if "replica" in each and not OTHER_FILE.search(each["reason"])]
        return place.file.parts[-3] in lost or str(place.file.parent) in str(events)
