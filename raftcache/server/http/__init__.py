"""The admin HTTP port: probes, metrics and the read-only web console.

- `server`: a small HTTP/1.1 server, and the pages of one node.
- `readiness`: the checks behind `/readyz`.
- `supervisor_pages`: one probe and one scrape for all nodes of a host.
- `console`: serves the console's static files and caches its JSON documents.
- `console_access`: checks the Host header, and decides who may see key names.
- `console_api`: the JSON documents for the cluster, its jobs and its events.
- `console_load`: measures load, latency and hot keys on each node, and sums them over the cluster.

The node that serves the console collects from the others over the peer connections, so a browser needs one address and
no quorum. Nothing of it goes through Raft or unquiesces a group. `KeySampler` sits between the gateway and the node, so
a forwarded request counts once.

Key names are untrusted and secret. The page's script puts them only into text nodes, and its Content Security Policy
forbids markup from strings.
"""
