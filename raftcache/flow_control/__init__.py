"""Keeps one client, or one piece of work, from taking a resource that others need. Nothing here does I/O.

- `time_budget`: limits the time that one component works in one iteration of the event loop.
- `fair_queue`: a queue in which groups, such as remote hosts or users, take turns.
- `shares`: divides a limited resource, such as memory, among users or namespaces.
- `reservations`: makes large calls take turns while memory is short.
- `token_bucket`: a rate limit that allows bursts.
"""
