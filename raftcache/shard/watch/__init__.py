"""Streams the changes of keys to watchers: in order, exactly once, and resumable on any node.

    apply ──► WatchHistory ──pages──► ShardFeed ──► CursorCohort ──► WatchSink

- `hub`: opens and ends the watchers of a node, and schedules all work for them. Start here.
- `watcher`: a watcher, its filter, and its cursor in each shard.
- `feed`: delivers the changes of one shard to the cursors in it.
- `history`: the recent changes of each replica, in memory.
- `history_fetch`: fetches changes from another node when this one does not have them.
- `supervised_sink`: keeps an exception in one watcher's sink from reaching the engine.

Watchers cost a shard's leader one shared linearizable read when they start, and one message per commit and follower
while a follower is watched. A watch position names slots and not shards, so it outlives a split if the new shard
continues the old one's revisions.
"""
