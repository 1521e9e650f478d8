"""The client's side of the client cache: it answers reads from copies in its own memory, and they are linearizable.

    get ──► CopyStore.lookup ──hit──► the entry
                  └──miss──► a plain read; at a key's second miss, a thread fetches a copy in the background

`proto/raftcache/v1/cache.proto` has the protocol and its rules.

- `cache`: `LocalCache`, the cache of one client in one process.
- `connection`: the thread and the connection for one node.
- `protocol`: what to send to a node and how to handle its responses, without I/O.
- `store`: the copies, the lock-free lookup, the limit on memory, and the statistics.
"""
