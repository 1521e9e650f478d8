"""Takes each request to a replica that can serve it. Any node accepts any request. What its own replica cannot serve,
it forwards one hop, to the leader of the shard.

- `router`: admits requests, and queues, forwards or parks them until a leader is known.
- `parked_requests`: the requests that wait for a leader.
- `storage_full`: which requests a leader accepts when its node is out of space.
- `forwarding`: the wire format of forwarded requests and their replies.
- `internal_proposals`: writes that a leader proposes on its own account, such as expiry and eviction.
- `lock_waits`: requests that wait for a lock to change its holder.
- `hot_keys`: samples requests to find the most used keys.
"""
