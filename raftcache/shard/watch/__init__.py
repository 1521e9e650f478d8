"""Streams the changes of keys to watchers: in order, exactly once, and resumable on any node.

    apply ──► WatchHistory ──pages──► ShardFeed ──► CursorGroup ──► WatchSink

- `hub`: opens and ends the watchers of a node, and schedules all work for them. Start here.
- `watcher`: a watcher, its filter, its cursor in each shard, and the barriers that wait for these cursors.
- `feed`: delivers the changes of one shard to the cursors in it.
- `history`: the recent changes of each replica, in memory.
- `history_fetch`: fetches changes from another node when this one does not have them.
- `supervised_sink`: keeps an exception in one watcher's sink from reaching the engine.

Watchers cost a shard's leader one shared linearizable read when they start, and one message per commit and follower
while a follower is watched. A watch position names slots and not shards, and the two shards that a split creates
continue their parent's revisions. So a split only replaces a watcher's cursor with one in each new shard. What the
watcher has not got of the parent's changes is then read from the parent's history, cut to the new shard's slots.
"""
