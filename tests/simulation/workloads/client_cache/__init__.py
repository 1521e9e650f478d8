"""The workloads of the client cache. `checkers.client_cache` judges every hit.

- `readers`: caching clients, which read the keys of all workloads, and their faults.
- `writers`: keys that change rarely enough to be cached, in each way in which a key can change.

A *delegation* is the leader's time-limited permission to serve cached copies.

The invariants:

- A client stops serving copies before the leader considers its delegation expired.
- A client never serves a copy that the leader has forgotten.
- A write is either included in a copy, or waits until the copy is dropped.
- A client stops serving copies before a later leader writes.
- No kind of change causes a stale hit.
- A copy expires before any leader can expire its key, and before a sliding TTL needs renewal.
- A key is cached as expired only after its expiry is in the log.
- A leader delays a write by at most one delegation and three ticks, including retries after `RECALL_PENDING`.
- A client's new stream releases the copies of its previous stream.
- After the last client has left, all of a node's cache counters return to zero.

These seeds have the following limitations:

- The client's threads and routing, HTTP/2, flow control, access control and restores are not simulated.
- With read leases, clock drift is limited to the 5% that the leases tolerate.
- Most seeds last less than a minute, so they rarely release unread copies and unused slots.
- The check of sliding TTLs allows 250 ms for a new leader whose clock is ahead.
"""
