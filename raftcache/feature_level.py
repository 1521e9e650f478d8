"""The feature level: what every node of the cluster understands, as one number.

Replicas stay equal because all of them apply the same log in the same way, whatever their releases. Release 0.1.0 refuses
a put with a TTL and goes on; a newer release would write it, and the two would differ without anybody noticing. So nothing
that an older release cannot apply or read is written to the log, to records, to the directory or to another node before
the cluster has the level that allows it:

    if engine.feature_level >= GENERAL_CHANGES: ...

Rules:
- the level stands in the directory, as the format of that document. A new cluster begins with the level that all its first
  nodes know. Later an operator raises it (`raftcache upgrade`), once, when all nodes run the new release. It never falls;
- whoever proposes, sends or stores something new compares the level first. Whoever applies, receives or reads never does:
  what an entry means stands in the entry, so replicas agree even where one has not heard of the new level yet;
- something new has a new version of its format, also where the old format has room for it (the TTL of a put). A release
  that does not know the version stops the replica instead of guessing;
- a release brings one new level at most, and each of its features a constant here, so that code says what it asks for;
- what is written at one level is the same in every release that knows the level. A released level never changes.

Why the log needs no entry that sets the level: it would tell the machine how to apply what follows, and each entry says
that itself. The leader's check before it proposes is enough, because the level only grows and every node knows it.

How no node is left behind:
- `Administrator.raise_feature_level` needs every node of the directory to answer, because a node that is down may come back
  with any release. Each promises, durably, that no release below the new level will start on its data again
  (`DataDirectory.require_level`), and only then the directory is changed, by a compare-and-swap that fails if another node
  has joined meanwhile;
- an older release therefore refuses to start on such a data directory, and says to start the newer one again;
- an older node cannot join, and one that comes back on an old copy of its disk is refused by the others' handshake
  (`transport.handshake`);
- an older release cannot drop what it does not know from the directory: it refuses to read the newer format.
"""

from typing import Final

BASE: Final = 1
"""What the releases 0.1.0 and 0.1.1 know."""
GENERAL_CHANGES: Final = 2
"""The directory keeps changes of any kind, each with an id; shards can be added after `init`."""
NUMBERED_PUTS: Final = 2
"""The puts of a batch under a session stand in the log by column, with one stamp for all."""
BUILD_IN_STATUS: Final = 2
"""Nodes tell each other which build they run."""
CLUSTER_SETTINGS: Final = 2
"""The directory keeps settings of the cluster, and voters keep by the clock what read leases rely on."""
CACHE: Final = 2
"""Keys expire, and log entries tell the time of day. Also the other commands of a cache."""
REPAIR: Final = 3
"""Damage is repaired from other replicas, and backups are saved and restored."""
EVENT_COPIES: Final = 3
"""Nodes keep each other's events, and tell facts about their machines."""
DIRECTORY_PATCHES: Final = 3
"""A change of the directory is stored, sent and saved as a patch."""
PLANNER: Final = 3
"""Nodes report their load, and the directory keeps the settings of healing and balancing."""
ROLLS: Final = 3
"""The directory records rolling restarts and upgrades."""
LOAD_HISTORY: Final = 3
"""Nodes tell each other their load, latency and hot keys for the console."""
COMMITS: Final = 3
"""Fronts send requests to each other, and commit what they computed at a leader."""
OPS: Final = 3
"""The directory keeps ops, and the labels and states of nodes."""
SLEEP: Final = 3
"""Idle groups sleep, and nodes send pulses for them."""

NEWEST: Final = 3
"""The newest level that this release knows."""
FIRST_RELEASES: Final = {1: "0.1.0", 2: "0.2.0", 3: "0.3.0"}
"""The oldest release that runs at each level."""
