"""What the cluster port adds: the commands CLUSTER, READONLY, READWRITE and ASKING, and the redirection MOVED.

MOVED is only advice that saves a hop. Where it could mislead the client, the command is forwarded as on the standalone
port: during an election, when the leader is unreachable, and in the middle of a transaction.

A pinned database is announced as one shard that owns all slots. Its commands may use keys of any slots together.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.listing.keys import SLOT_COMMANDS
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.state.topology import TopologyNode, redis_node_id
from raftcache.redis.protocol.replies import CROSSSLOT, SYNTAX_ERROR, CommandError, keyword, refusal, verbatim
from raftcache.redis.runtime.command_table import CommandCall, RedisCommand, RequiredRight, slots_of
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.redis.runtime.syntax import NO_ARGUMENTS, STRING, ArgumentReader, fixed, optional, several
from raftcache.shard.request import Consistency
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_in, slot_of

_HASHED_BYTES_MAX: Final = 1 << 20
"""The longest key whose slot CLUSTER KEYSLOT computes, which takes 4 ms. No key that long can be stored."""

_DOWN: Final = "CLUSTERDOWN The cluster is down"


_Describe = Callable[[RedisClient, list[TopologyNode]], object]


def redirect(client: RedisClient, call: CommandCall) -> None:
    """Redirects a command as Redis Cluster would, or returns if this node should serve it.

    Raises: `CommandError` with MOVED if another reachable node leads the key's shard, with CROSSSLOT if the keys are in
    several slots, or with CLUSTERDOWN if this node is cut off from the majority.
    """
    if not call.keys:
        return
    if len(call.keys) > 1 and not call.pinned and len(slots_of([call])) > 1:
        raise CommandError(CROSSSLOT)
    env, transaction, slot = client.env, client.transaction, slot_of(call.keys[0])
    topology, namespace = client.services.topology, client.services.databases.number_of(client.namespace)
    shard = env.gateway.routes.slot_owners()[slot if namespace is None else slot_in(namespace, call.keys[0])]
    if client.reads_at_replicas and not call.command.writes and shard in topology.replica_shards:
        if client.consistency is Consistency.STALE or not topology.is_down():
            return
    if transaction.queued or transaction.watched or env.leader_of(shard) == env.node_id:
        return
    leader = topology.leaders.get(shard)
    if leader is not None and env.node.network.connected(leader.node):
        raise CommandError(f"MOVED {slot} {leader.host}:{leader.port}")
    if topology.is_down():
        raise CommandError(_DOWN)


def _serve_with_topology(client: RedisClient, describe: _Describe, lists_slots: bool) -> object:
    """Runs CLUSTER SLOTS or a relative. It asks all nodes which shards they lead, and `describe` builds the
    reply. A cached result would not help, because clients ask just after a node has failed.

    `lists_slots` is set for SLOTS, SHARDS and NODES. The reply is then CLUSTERDOWN unless a majority has responded, so that the
    client asks another node.
    """
    topology = client.services.topology

    def on_refreshed(done: Callable[[object], None]) -> None:
        if topology.is_partial() and lists_slots:
            done(CommandError(_DOWN))
        else:
            if lists_slots:
                client.slots_known_at_ns = topology.settled_ns
            done(describe(client, list(topology.members.values())))

    return DeferredReply(lambda done: topology.refresh(partial(on_refreshed, done)))


def _with_replicas(master: TopologyNode, members: list[TopologyNode]) -> list[TopologyNode]:
    return [master] + [each for each in members if each.master is master]


def _cluster_slots(client: RedisClient, members: list[TopologyNode]) -> object:
    rows: dict[int, list[object]] = {}
    for master in members:
        nodes = [[each.host.encode(), each.port, each.id.encode(), {}] for each in _with_replicas(master, members)]
        for first, last in master.ranges():
            rows[first] = [first, last, *nodes]
    return [rows[slot] for slot in sorted(rows)]


def _cluster_shards(client: RedisClient, members: list[TopologyNode]) -> object:
    return [
        {
            b"slots": [slot for first, last in master.ranges() for slot in (first, last)],
            b"nodes": [_node_attributes(each) for each in _with_replicas(master, members)],
        }
        for master in members
        if master.master is None
    ]


def _node_attributes(member: TopologyNode) -> object:
    """Returns the description of one node in the reply of CLUSTER SHARDS."""
    return {
        b"id": member.id.encode(),
        b"port": member.port,
        b"ip": member.host.encode(),
        b"endpoint": member.host.encode(),
        b"role": b"master" if member.master is None else b"replica",
        b"replication-offset": 0,
        b"health": b"online",
    }


def _cluster_nodes(client: RedisClient, members: list[TopologyNode]) -> object:
    """Builds the reply of CLUSTER NODES: one line of text per node, with its id, address, role and slot ranges."""
    table, lines = client.env.gateway.routes.table(), []
    for each in members:
        myself = "myself," if each.node == table.this_node else ""
        role = "master -" if each.master is None else f"slave {each.master.id}"
        slots = "".join([f" {first}-{last}" for first, last in each.ranges()])
        lines.append(f"{each.id} {each.host}:{each.port}@0 {myself}{role} 0 0 {table.epoch} connected{slots}\n")
    return verbatim("".join(lines), client.protocol)


def _cluster_info(client: RedisClient, members: list[TopologyNode]) -> object:
    """Builds the reply of CLUSTER INFO. A node that is cut off from the majority reports all slots as failed."""
    epoch = client.env.gateway.routes.table().epoch
    assigned = sum([last - first + 1 for each in members for first, last in each.ranges()])
    served = 0 if client.services.topology.is_down() else assigned
    fields = {
        "state": "ok" if served == SLOT_COUNT else "fail",
        "slots_assigned": assigned,
        "slots_ok": served,
        "slots_pfail": 0,
        "slots_fail": assigned - served,
        "known_nodes": len(members),
        "size": len([each for each in members if each.shards]),
        "current_epoch": epoch,
        "my_epoch": epoch,
    }
    return verbatim("".join([f"cluster_{name}:{value}\r\n" for name, value in fields.items()]), client.protocol)


def _key_slot(client: RedisClient, key: bytes) -> object:
    """Runs CLUSTER KEYSLOT. Raises: `InvalidRequest` for a key of more than 1 MiB."""
    if len(key) > _HASHED_BYTES_MAX:
        raise refusal(f"ERR the key has more than {_HASHED_BYTES_MAX} bytes")
    return slot_of(key)


def _my_id(client: RedisClient) -> object:
    """Runs CLUSTER MYID, which returns this node's id as 40 hexadecimal digits."""
    return redis_node_id(client.env.gateway.routes.table().this_node).encode()


def _my_shard_id(client: RedisClient, members: list[TopologyNode]) -> object:
    """Builds the reply of CLUSTER MYSHARDID: the id of the master that this node is or follows."""
    node = client.env.gateway.routes.table().this_node
    return next(((each.master or each).id for each in members if each.node == node), redis_node_id(node)).encode()


def _readonly(client: RedisClient, option: bytes | None) -> object:
    """Runs READONLY, after which a follower serves the client's reads instead of redirecting them.

    Libraries send READONLY without being asked to, so the reads stay linearizable unless the option STALE is given.
    """
    if option not in (None, b"STALE"):
        raise CommandError(SYNTAX_ERROR)
    client.reads_at_replicas, client.consistency = True, Consistency.STALE if option else Consistency.LINEARIZABLE
    return "OK"


def _readwrite(client: RedisClient) -> object:
    client.reads_at_replicas, client.consistency = False, Consistency.LINEARIZABLE
    return "OK"


def _disabled(client: RedisClient, ignored: list[bytes]) -> object:
    """Raises the error with which a standalone Redis rejects the commands of a cluster."""
    raise CommandError("ERR This instance has cluster support disabled")


def _topology_command(name: str, describe: _Describe, *, lists_slots: bool = True) -> RedisCommand:
    syntax = fixed(describe=describe) + fixed(lists_slots=lists_slots)
    return gateway_command(name, "stale", syntax, _serve_with_topology, RequiredRight.USER)


_FAST: Final = "loading stale fast"

COMMANDS: Final[list[RedisCommand]] = [
    _topology_command("cluster|slots", _cluster_slots),
    _topology_command("cluster|shards", _cluster_shards),
    _topology_command("cluster|nodes", _cluster_nodes),
    _topology_command("cluster|info", _cluster_info, lists_slots=False),
    _topology_command("cluster|myshardid", _my_shard_id, lists_slots=False),
    gateway_command("cluster|myid", "stale", NO_ARGUMENTS, _my_id, RequiredRight.USER),
    gateway_command("cluster|keyslot", "stale", STRING, _key_slot, RequiredRight.USER),
    gateway_command("readonly", _FAST, optional(keyword), _readonly, RequiredRight.USER),
    gateway_command("readwrite", _FAST, NO_ARGUMENTS, _readwrite, RequiredRight.USER),
    gateway_command("asking", "fast", NO_ARGUMENTS, lambda client: "OK", RequiredRight.USER),
    *SLOT_COMMANDS,
]

DISABLED: Final[list[RedisCommand]] = [
    gateway_command(
        each.name, " ".join(each.flags), several(each.parser.count, ArgumentReader.rest), _disabled, RequiredRight.USER
    )
    for each in COMMANDS
]
"""The cluster commands of the standalone port. They all fail, which tells clients that it is no cluster port."""
