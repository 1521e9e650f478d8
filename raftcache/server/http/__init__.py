"""The admin HTTP port: probes, metrics and the read-only web console, served by aiohttp.

Imported when a node starts:
- `server`: accepts connections, with or without TLS, and limits what they may cost.
- `supervisor_socket`: the private socket through which a supervisor asks its nodes.
- `readiness`: the checks behind `/readyz`.
- `console_api`: the JSON documents for the cluster, its jobs and its events.
- `console_load`: measures load, latency and hot keys on each node, and sums them over the cluster.

Imported later and in a thread, because aiohttp takes about 0.2 s of CPU time to import:
- `application`: the rules that all requests and responses of the port share.
- `node_pages`: all routes of a node.
- `supervisor_pages`: one probe and one scrape for all nodes of a host.
- `request_access`: finds a request's credentials, and asks the `Authorizer` about them.
- `console_sessions`: remembers who has signed in to the console.
- `console`: serves the console's static files and caches its JSON documents.
- `console_access`: checks the Host header, and decides who may see key names.

The node that serves the console collects from the others over the peer connections, so a browser needs one address and
no quorum. Nothing of it goes through Raft or unquiesces a group. `KeySampler` sits between the gateway and the node, so
a forwarded request counts once.

Key names are untrusted and secret. The page's script puts them only into text nodes, and its Content Security Policy
forbids markup from strings.
"""
