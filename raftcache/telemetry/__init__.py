"""What a node reports about itself: logs, events, metrics and traces.

- `names`: the tables of all event, span and metric names.
- `observer`: receives events and timings from the node, and passes them to the modules below.
- `logging`: writes events as log lines, with a rate limit.
- `line_writer`: writes log lines to standard error or to rotating files, from a thread.
- `metrics`: the Prometheus metrics.
- `samples`: the values that are read from the node at each scrape.
- `loop_lag`: measures how late the event loop runs.
- `tracing`: OpenTelemetry spans, which cost nothing when tracing is off.
- `events`: the stored form of an event, and the filter of `raftcache events`.
- `journal`: the bounded store of recent events.
- `time_left`: estimates the time that work still needs from its recent rate.
- `problem_times`: remembers since when each problem has lasted.
- `facts`: what a node reports to `raftcache doctor`.

An event takes these paths:

    Observer.event ──► log, metrics
          ├──► ProblemTimes ──► the node's status: what is wrong, since when, what to do
          └──► EventJournal ──► this node's disk
                     └────────► the catalog's nodes, which exchange their copies

Events do not go through Raft: they matter most when there is no quorum, and come in bursts when the catalog is busiest.
An event is an immutable line, so merging journals is a union of sets.

A new event needs only its row in `names`. A new kind of problem also needs a finding with advice in
`raftcache.node.admin`, and a row in `PROBLEM_EVENTS` for its start time. Secrets are removed on the node, before
anything is stored or sent (`redact_keys`).
"""
