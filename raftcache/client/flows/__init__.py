"""The client's logic, written once for threads and asyncio, without I/O.

A *flow* is a generator that yields steps, such as "send this request" or "pause", and returns the result of a call. A
driver (`sync_driver`, `async_driver`) performs the steps.

- `steps`: the steps that a flow may yield.
- `unary`: sends one request, with routing, sessions and retries.
- `batch`: sends many operations, grouped by leader.
- `calls`: the client's other methods, such as scans and range deletes.
- `leases`: acquires, renews and releases leases and locks.
- `pipeline_state`: the window and the futures of a pipeline.
- `retry`: the deadline, backoff and retry decisions of a call, and the state that a client's calls share.
- `failure`: classifies failed requests as definite or not, and retryable or not.
- `routes`: chooses the endpoint for a request.
- `sessions`: the sessions and sequence numbers that make writes exactly-once.
- `leader_check`: decides whether a slow write keeps waiting or is sent again.
- `authorization`: the header with the client's credentials, which follows a rotated secret.
- `circuit_breaker`: lets cached functions fail fast during an outage.
- `tracing`: the OpenTelemetry spans of calls, and the trace context that requests carry.
"""
