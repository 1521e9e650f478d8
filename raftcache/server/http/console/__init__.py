"""The read-only web console: a page, whose files are in `static`, and the JSON documents that it shows.

Imported when a node starts, because every node reports to the consoles of the others:
- `cluster`: the documents for the cluster, its jobs and its events.
- `load`: measures load, latency and hot keys on each node, and sums them over the cluster.

Imported with aiohttp, at the first request:
- `routes`: serves the static files, and caches the documents.
- `access`: checks the Host header, and decides who may see keys.

The node that serves the console collects from the others over the peer connections, so a browser needs one address and
no quorum. Nothing of it goes through Raft or unquiesces a group.

Keys are untrusted and secret. The page's script puts them only into text nodes, and its Content Security Policy
forbids markup from strings.
"""
