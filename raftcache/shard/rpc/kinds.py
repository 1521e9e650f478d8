"""The kinds of requests between nodes, by number. Nodes of several releases use them: a number is never used again.

From 16 to 31 they are answered by nodes without a cluster, too."""

KIND_FORWARD = 1
"""A list of client requests for a shard that the receiver leads (`forwarding`)."""
KIND_DIRECTORY = 2
"""Is your directory newer than this epoch? Answered by the directory, or by nothing."""
KIND_DIRECTORY_PUSH = 3
"""Here is a new directory."""
KIND_STATUS = 4
"""What do you know of yourself and your replicas (of all, or of the named `shards`)? JSON."""
KIND_TRANSFER = 5
"""Hand over the leadership of a shard. JSON."""
KIND_LEADER = 6
"""Who leads this shard? Answered by a node id; 0: unknown."""
KIND_WILLING = 7
"""Do you want to lead, and can the replica with this id (0: none)? Answered by a `PeerHealth`."""
KIND_COMPARE = 8
"""What is your state at this index of the log? Answered when the index is applied (`consistency_check`)."""
KIND_DIFFERS = 9
"""Your state differs from that of other replicas."""
KIND_REQUIRE_LEVEL = 10
"""Promise that no release below this feature level starts on your data again. JSON; answered when that is durable."""
KIND_TIME = 11
"""What time is it, by your wall clock and in the shard of this replica? See `clock_sync`."""
KIND_HISTORY = 12
"""What changed in this shard after this revision? See `history_fetch`."""
KIND_WATCHED = 13
"""Watchers wait at a follower of this shard: tell it of each commit at once."""
KIND_NAMESPACES = 14
"""What do your replicas hold of each namespace? JSON; see `namespace_usage`."""
KIND_IDENTIFY = 16
"""Who are you? Answered by identity and addresses. JSON."""
KIND_INIT = 17
"""Become a first member of the new cluster with this first directory."""
KIND_JOIN = 18
"""Become a node of the cluster with this directory, without replicas for now."""
KIND_READS = 32
"""These keys were read here (`read_gossip`). Answered by nothing."""
KIND_RANKING = 33
"""In which order would you evict the keys of this namespace? Answered page by page (`eviction_warmup`)."""
KIND_HOLDINGS = 34
"""My log is damaged: which entries does your replica hold? JSON; see `log_refill`."""
KIND_ENTRIES = 35
"""Give me these entries of your replica (`log_refill`)."""
KIND_SLOT_HASHES = 39
"""What were the hashes of your slots at that comparison? See `slot_diff`."""
KIND_COPY = 44
"""Copy your state of this shard for a backup; is the copy made? JSON; see `backups`."""
KIND_READ_COPY = 45
"""Give me the bytes of that copy at this offset."""
KIND_RELEASE_COPY = 46
"""Free that copy. JSON."""
KIND_RELAY = 51
"""From a front to the same front of another node; see `relay`."""
KIND_LEADING = 56
"""How many shards do you lead? Answered by nothing until the node knows the job with this id (`job_runner`)."""
KIND_LOAD = 60
"""How busy, full and well are you, and the shards that you lead? JSON; see `load_reports`."""
KIND_HEARTBEAT = 68
"""These groups sleep, and I still lead them. See `coalesced_heartbeats`."""
KIND_EVENTS = 76
"""Which events of your journal match this `EventFilter`? JSON."""
KIND_KEEP_EVENTS = 77
"""Keep these events. JSON; see `event_replication`."""
KIND_EXAMINE = 78
"""What are the `Facts` about you and your machine? JSON."""

KINDS_WITHOUT_CLUSTER = range(16, 32)
