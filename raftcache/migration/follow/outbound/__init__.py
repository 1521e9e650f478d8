"""`raftcache export redis://... --follow`: copies the cluster into a Redis, or another cluster, and keeps that up to date.

The cluster's log holds effects and not commands, so there is no stream to replay. The follower asks for the names of the
keys that have changed, and copies those keys again. That is safe to repeat, so neither side's failover needs more than a
retry, and a key that changes often is copied only once in each round.

    cluster ──► ChangeFeed ──► names ──► Source ──► KeyCopy ──► RemoteDestination ──► Redis
                (polls in a thread)       a round of the `ExportFollower`

- `follower`: the command, its rounds, and the checks before it exits with 0.
- `destination`: writes the copies, and notices what would make the destination differ.
- `write_counts`: tells whether another client has written to a Redis.
- `feed`: keeps the names of the changed keys, and says which of them a consistent batch needs.
- `source`: reads keys from the cluster.

Imports point down this list.
"""
