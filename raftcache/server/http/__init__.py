"""The admin HTTP port: probes, metrics and the read-only web console, served by aiohttp.

Imported when a node starts:
- `server`: accepts connections, with or without TLS, and limits what they may cost.
- `supervisor_socket`: the private socket through which a supervisor asks its nodes.
- `readiness`: the checks behind `/readyz`.

Imported later and in a thread, because aiohttp takes about 0.2 s of CPU time to import:
- `application`: the rules that all requests and responses of the port share.
- `node_pages`: all routes of a node.
- `supervisor_pages`: one probe and one scrape for all nodes of a host.
- `request_access`: finds a request's credentials, and asks the `Authorizer` about them.
- `console_sessions`: remembers who has signed in to the console.

The subpackage `console` is the web console.
"""
