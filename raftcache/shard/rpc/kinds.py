"""The kinds of requests between nodes, by number. Nodes of several releases use them: a number is never used again.

From 16 to 31 they are answered by nodes without a cluster, too."""

KIND_STATUS = 4
"""What do you know of yourself and your replicas (of all, or of the named `shards`)? JSON."""
KIND_REQUIRE_LEVEL = 10
"""Promise that no release below this feature level starts on your data again. JSON; answered when that is durable."""
KIND_IDENTIFY = 16
"""Who are you? Answered by identity and addresses. JSON."""
KIND_INIT = 17
"""Become a first member of the new cluster with this first directory."""
KIND_JOIN = 18
"""Become a node of the cluster with this directory, without replicas for now."""
KIND_LEADING = 56
"""How many shards do you lead? Answered by nothing until the node knows the job with this id (`job_runner`)."""
KIND_LOAD = 60
"""How busy, full and well are you, and the shards that you lead? JSON; see `load_reports`."""
KIND_EVENTS = 76
"""Which events of your journal match this `EventFilter`? JSON."""
KIND_KEEP_EVENTS = 77
"""Keep these events. JSON; see `event_replication`."""
