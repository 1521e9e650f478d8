"""The read-only web console: a page, whose files are in `static`, and the JSON documents that it shows.

Imported when a node starts, because every node reports to the consoles of the others:
- `cluster`: the documents for the cluster, its namespaces, jobs and events.
- `load`: measures rates, errors, latency and hot keys on each node, and sums them over the cluster.
- `load_history`: keeps each node's history on other nodes too, so that the charts survive its restart.
- `clients`: the connected clients and the slow requests.
- `key_reader`: reads keys and parts of values at a shard's leader.
- `text`: turns keys and values into safe text.

Imported with aiohttp, at the first request:
- `routes`: serves the static files, and caches the documents.
- `access`: checks the Host header, and decides who may see keys.
- `key_browser`: searches keys in all shards, with the rights of one user.

The node that serves the console collects from the others over the peer connections, so a browser needs one address.
Only the key browser needs leaders. Nothing of it goes through Raft or unquiesces a group.

Keys are untrusted and secret. The page's script puts them only into text nodes, and its Content Security Policy
forbids markup from strings.
"""
