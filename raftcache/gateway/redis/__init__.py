"""The server for the Redis protocol (RESP2 and RESP3), on the standalone port, the cluster port and the Sentinel port.

    connection ─► client ─► slot queues ─► dispatcher ─┬─ a fast path ─► node
    socket,       checks,   order in       sessions,   └─ a leader call ─► executor at the slot's leader:
    parser        MULTI     each slot      retries                         read, run the commands, commit

This package is the part that runs on the client's node. The executor, Lua and the commands on keys run at a replica, and
are in `raftcache.redis`. `docs/explanation/how-it-works.md` gives the overview.

Imports point down this list:
- `server`: builds the parts below, and drives them from the event loop.
- `connection`: reads the commands of one connection, and writes its replies.
- `sentinel`: leads clients away from a node that fails.
- `commands`: the commands that run on the client's node, such as MULTI, SCAN and INFO.
- `blocking`: makes commands such as BLPOP wait for their keys.
- `dispatch`: serves a client's reads here and takes its writes to their leaders, in order and at most once.
- `tracking`: tells clients when the keys change that they have cached.
- `state`: the state of one client, and what the clients of a node share, such as pub/sub.
- `rpcs`: the RPCs between the Redis servers of different nodes.
"""
