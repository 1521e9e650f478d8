"""What Redis clients do to collections, without any I/O. The fault suite runs these scenarios over sockets, and the
simulator in simulated time, so both send the same commands and are judged by the same checkers.

- `scenario`: the base class of scenarios.
- `exchange`: one operation, as the bytes that a client sends and receives.
- `queues`: lists that serve as job queues.
- `consumer_groups`: streams that serve as job queues.
- `hashes`: hashes of many pages.
- `point_reads`: registers that are read by GET, HGET and the like.
"""
