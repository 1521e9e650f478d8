"""Runs Redis commands at a replica. The server that Redis clients connect to is `raftcache.gateway.redis`.

A command on keys is a function that reads and changes a `SlotView`, an overlay on the replica's state machine. The
executor runs a write at the leader of its slot, and proposes only its effect, so the Raft log never holds a Redis command
or a script. A read may run at any replica. Nothing in this package imports the gateway.
`docs/explanation/how-it-works.md` gives the overview.

Imports point down this list:
- `execution`: runs the calls of each slot in batches, and commits their changes.
- `scripting`: runs EVAL and FCALL, and the commands that their scripts call.
- `commands`: the commands on keys, one module per group.
- `waiters`: the clients that are blocked in a command such as BLPOP, and the choice of which to wake.
- `lua`: the sandboxed child processes in which scripts run.
- `runtime`: what a command is, and what it works with while it runs.
- `protocol`: parses commands and encodes replies.
"""
