"""Creates a cluster from fresh nodes (`raftcache init`). One node writes the plan, which is the initial cluster
metadata, and every node creates its replicas from it.

    identify the nodes ──► save the plan on this node ──► the other nodes become members ──► this node becomes one

This node creates its replicas while the others do. It becomes a member last, so its membership proves that all nodes
are members. If a node crashes on the way, the same call to any of the nodes continues with the same plan.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from raftcache.auth.roles import ADMIN_ROLE
from raftcache.auth.table import AuthTable
from raftcache.catalog.changes.job_submit import submit_job
from raftcache.catalog.jobs import OPERATOR
from raftcache.catalog.metadata import RENAME_ADVICE, ClusterMetadata, initial_metadata
from raftcache.catalog.node_identity import NodeIdentity
from raftcache.catalog.restore import RESTORE_AWAITED
from raftcache.catalog.settings import DEFAULTS, parse_replica_count
from raftcache.clock import NS_PER_MS
from raftcache.errors import InitInProgress, InvalidRequest, PreconditionFailed, RaftCacheError, Unavailable
from raftcache.formats.feature_level import BASE
from raftcache.model.ids import ClusterId, NodeId
from raftcache.node.admin.auth import password_hasher
from raftcache.node.admin.peer_client import POLL_SECONDS, PeerClient, wait_for_callback
from raftcache.node.node import Node
from raftcache.shard.raft_groups.bootstrap import session_limits
from raftcache.shard.rpc.bootstrap import FETCH_INIT_PLAN, INIT_NODE

INIT_SHARD_TIMEOUT_NS = 500 * NS_PER_MS
"""The time per shard that is added to the timeout of `init`. Creating a replica needs a dozen syncs, which took 150 ms
on a slow, shared disk.
"""
INITS_AT_ONCE_MAX = 48
"""The most nodes that `init` initializes at once. Each needs its own connection, and the transport allows 64
(`ONE_SHOT_LINKS_MAX`).
"""


@dataclass(slots=True, frozen=True)
class FirstAdmin:
    """The name and password of the administrator with which a cluster is created."""

    name: str
    password: bytes = field(repr=False)


class ClusterBootstrap:
    """Coordinates `raftcache init`. It sends every node the *plan*, which is the initial cluster metadata."""

    def __init__(self, node: Node, peers: PeerClient) -> None:
        self._node = node
        self._peers = peers

    async def init(
        self,
        peer_addresses: list[str],
        shards: int,
        *,
        replicas: int = 0,
        for_restore: bool = False,
        admin: FirstAdmin | None = None,
    ) -> ClusterId:
        """Creates a cluster of this node and the nodes at `peer_addresses`, and returns its id.

        `shards` is the number of shards; 0 means the fewest that give each node a replica. `replicas` is the
        replica count; 0 means three. With `for_restore` the cluster refuses clients until a backup is restored into it.
        With `admin`, its initial metadata has that user and access control on, so no node is ever a member without them.

        The call is safe to repeat on any of the nodes, because each stores the initial cluster metadata durably. A
        repeated call continues an interrupted one, or returns the id of the finished cluster.
        Raises: `PreconditionFailed` if a node belongs to another cluster, or requires access control and there is no
        `admin`; `InvalidRequest` for invalid arguments; `Unavailable` or `OutcomeUnknown` if the call should be repeated.
        """
        self._check_no_other_init()
        replicas = parse_replica_count(str(replicas or DEFAULTS.replicas))
        members = await self._first_members(peer_addresses)
        plan = await self._plan_for(members, shards, admin, replicas=replicas, for_restore=for_restore)
        self._check_no_other_init()
        self._node.initializing_cluster = plan.cluster
        own_steps = self._node.init_steps(plan)
        try:
            payload = plan.encode()
            give_up_ns = (
                self._node.clock.monotonic_ns()
                + INIT_NODE.timeout_ms * NS_PER_MS
                + INIT_SHARD_TIMEOUT_NS * len(plan.shards)
            )
            failures: list[RaftCacheError] = []
            connections = asyncio.Semaphore(INITS_AT_ONCE_MAX)

            async def make(address: str) -> None:
                try:
                    async with connections:
                        await self._make_member(address, payload, give_up_ns)
                except RaftCacheError as error:
                    failures.append(error)

            async def create_own_replicas() -> None:
                try:
                    for shard in plan.shards.values():
                        if shard.on_node(self._node.node) and not failures:
                            next(own_steps, None)
                            await asyncio.sleep(0)
                except RaftCacheError as error:
                    failures.append(error)

            async with asyncio.TaskGroup() as group:
                for node, member in members.items():
                    if node != self._node.node:
                        # At the address where it answered just now: the plan may be older than its present port.
                        group.create_task(make(member.entry.peer_address), name=f"init of {node}")
                group.create_task(create_own_replicas(), name="own replicas")
            if failures:
                raise failures[0]
        except BaseException:
            with suppress(Unavailable, StopIteration):
                own_steps.throw(Unavailable("the init was given up"))
            raise
        else:
            await wait_for_callback(partial(self._node.finish_init, own_steps))
        finally:
            self._node.initializing_cluster = None
        return plan.cluster

    def _check_no_other_init(self) -> None:
        """Raises `Unavailable` if this node coordinates an `init` already. One may begin during any `await`."""
        if self._node.initializing_cluster is not None:
            raise Unavailable("an init is in progress on this node; wait for it")

    async def _make_member(self, address: str, payload: bytes, give_up_ns: int) -> None:
        """Sends the encoded plan to the node at `address`, and waits until that node is a member."""
        clock = self._node.clock
        while True:
            try:
                await self._peers.call_address(address, INIT_NODE, payload, give_up_ns)
            except InitInProgress:
                if clock.monotonic_ns() >= give_up_ns:
                    raise
                await asyncio.sleep(POLL_SECONDS)
            else:
                return

    async def _first_members(self, peer_addresses: list[str]) -> dict[NodeId, NodeIdentity]:
        """Returns the identities of this node, the nodes at `peer_addresses`, and the other nodes on their hosts.

        Raises: `InvalidRequest` if two addresses lead to the same node.
        """
        members: dict[NodeId, NodeIdentity] = {}
        for address in peer_addresses:
            found = await self._peers.identify(address)
            twin = members.get(found.entry.node)
            if twin is not None:
                raise InvalidRequest(
                    f"{twin.address} and {address} lead to the same node {found.entry.node}: list each node once"
                )
            members[found.entry.node] = found
        members.setdefault(self._node.node, self._node.identity())
        for address in [each for member in members.values() for each in member.siblings]:
            found = await self._peers.identify(address)
            members.setdefault(found.entry.node, found)
        return members

    async def _plan_for(
        self,
        members: dict[NodeId, NodeIdentity],
        shards: int,
        admin: FirstAdmin | None,
        *,
        replicas: int,
        for_restore: bool,
    ) -> ClusterMetadata:
        """Returns the plan of an interrupted `init` of the same nodes, or else saves and returns a new one.

        Raises: `PreconditionFailed` if a node belongs to another cluster, or an `init` with other options has begun;
        `InvalidRequest` if two nodes have the same name.
        """
        plan = await self._earlier_plan(members)
        auth = await _initial_auth_table(admin, plan)
        if plan is not None and set(plan.nodes) == set(members):
            conflict = _option_conflict(plan, auth, shards=shards, replicas=replicas, for_restore=for_restore)
            if not conflict:
                return plan
            # The earlier plan may be replaced only as long as it has made no node a member.
            if any(member.cluster is not None for member in members.values()):
                raise PreconditionFailed(conflict)
        _check_names_differ(members)
        entries = [member.entry for member in members.values()]
        level = max(BASE, min(member.feature_level for member in members.values()))
        cluster = ClusterId(self._node.env.random.getrandbits(62) + 1)
        plan = initial_metadata(
            cluster,
            entries,
            shards or None,
            session_limits(self._node.env.settings.limits),
            feature_level=level,
            replicas=replicas,
        )
        plan = replace(plan, auth=auth)
        if for_restore:
            plan = submit_job(plan, RESTORE_AWAITED, OPERATOR, self._node.clock.wall_ms())
        for member in members.values():
            member.check_release(plan)
            member.check_auth(plan, "specify the first administrator with `raftcache init --admin NAME`")
        self._check_no_other_init()
        self._node.save_plan(plan)
        return plan

    async def _earlier_plan(self, members: dict[NodeId, NodeIdentity]) -> ClusterMetadata | None:
        """Returns the plan by which some of the nodes have become members, or else the one that this node has saved.

        Raises: `PreconditionFailed` if a node belongs to a cluster that was not planned for exactly these nodes.
        """
        made = {member.cluster: member for member in members.values() if member.cluster is not None}
        if len(made) > 1:
            where = ", ".join(f"{member.address} to {cluster}" for cluster, member in sorted(made.items()))
            raise PreconditionFailed(f"these nodes belong to different clusters ({where}): leave some out")
        plan = self._node.load_plan()
        for cluster, member in made.items():
            if plan is None or plan.cluster != cluster:
                encoded = await self._peers.call_address(member.entry.peer_address, FETCH_INIT_PLAN, None)
                plan = ClusterMetadata.decode(encoded, 1) if encoded else None
            if plan is None or plan.cluster != cluster or set(plan.nodes) != set(members):
                raise PreconditionFailed(
                    f"the node at {member.address} already belongs to cluster {cluster}: start it on an empty data "
                    "directory, or leave it out"
                )
        return plan


def _option_conflict(plan: ClusterMetadata, auth: AuthTable, *, shards: int, replicas: int, for_restore: bool) -> str:
    """Returns a message about the first option of this `init` that differs from the earlier `plan`, or "" if none does."""
    advice = "repeat it with the same options"
    if replicas != plan.settings.replicas:
        return f"an init of these nodes with --replicas {plan.settings.replicas} has begun: {advice}"
    if auth != plan.auth:
        admin = "with another --admin or password" if plan.auth.enabled else "without --admin"
        return f"an init of these nodes has begun {admin}: {advice}"
    if for_restore != plan.restoring:
        return f"an init of these nodes {'with' if plan.restoring else 'without'} --for-restore has begun: {advice}"
    if shards not in (0, planned := len(plan.shards) - 1):
        return f"an init of these nodes with {planned} shards is in progress: repeat it with that number of shards"
    return ""


def _check_names_differ(members: dict[NodeId, NodeIdentity]) -> None:
    """Raises `InvalidRequest` if two nodes have the same name."""
    addresses: dict[str, str] = {}
    for member in members.values():
        if (twin := addresses.setdefault(member.entry.name, member.address)) != member.address:
            raise InvalidRequest(
                f"the nodes at {twin} and {member.address} are both named {member.entry.name}: {RENAME_ADVICE}"
            )


async def _initial_auth_table(admin: FirstAdmin | None, earlier: ClusterMetadata | None) -> AuthTable:
    """Returns the users of a new cluster: none, or `admin` with access control on. It reuses a matching password hash
    from `earlier`, the metadata of an interrupted `init`, so that both attempts give the same result.

    Raises: `InvalidRequest` for an invalid name or password.
    """
    if admin is None:
        return AuthTable()
    known = earlier.auth.users.get(admin.name) if earlier is not None else None
    hashed = await password_hasher.stored_hash(admin.password, known.password_hashes if known else ())
    return AuthTable().with_new_user(admin.name, roles=(ADMIN_ROLE,), password_hash=hashed).with_enabled(True)
