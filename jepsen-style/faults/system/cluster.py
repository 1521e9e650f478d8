"""A cluster of real nodes behind a network of proxies, and the admin calls of the harness.

The harness bypasses the proxies and dials the client ports directly, so partitions do not affect it.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Any, cast

import grpc
import grpc.aio
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from faults.system.disks import VOLUMES
from faults.system.network import Network
from faults.system.processes import POLL_SECONDS, Node
from faults.system.users import ADMIN, PASSWORD, ROLES, environment_of, metadata_of, redis_url
from raftcache.admin.v1 import admin_pb2, admin_pb2_grpc, auth_pb2, auth_pb2_grpc
from raftcache.v1 import kv_pb2_grpc

REPLICAS = 3
"""The number of replicas of each shard."""
ADMIN_SECONDS = 10.0
CHANGE_SECONDS = 60.0
LEADER_SECONDS = 60.0
LAG_UNDER_LOAD = 50
"""Entries that a healthy replica may lack for the moment, while clients write."""
OPERATION_SECONDS = 120.0
DISK_BYTES_PER_KEY = 600
"""Enough disk space for a preloaded key's record, its log entry, replaced pages and an incoming snapshot."""
FAST_BALANCER = {"heal.after": "3s", "balance.after": "2s"}
"""Cluster settings that make the balancer act within seconds. By default, it waits longer than a run lasts."""
REFUSALS = (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.INVALID_ARGUMENT)
STUBS = (admin_pb2_grpc.AdminServiceStub, auth_pb2_grpc.AuthServiceStub, kv_pb2_grpc.KvServiceStub)
CHANNEL_OPTIONS = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_reconnect_backoff_ms", 300),
    ("grpc.enable_retries", 0),
]


class ClusterUnavailable(Exception):
    """No node responded to the harness."""


class Cluster:
    """The node processes of one run and the proxies between them, with methods to inspect and change the cluster."""

    def __init__(
        self,
        root: Path,
        random: Random,
        tasks: asyncio.TaskGroup,
        *,
        nodes: int,
        shards: int,
        settings: Mapping[str, object],
        volume: str = "",
        bug: str = "",
        preloaded_keys: int = 0,
    ) -> None:
        self.root = root.resolve()
        self.shards = shards
        """The number of data shards with which the cluster begins. The catalog, which is shard 0, is not counted."""
        self.settings = dict(settings)
        self.volume = volume
        """The kind of disk that the nodes use: a key of `disks.VOLUMES`, or "" for an ordinary directory."""
        self.bug = bug
        self.preloaded_keys = preloaded_keys
        """The number of keys that `faults.preload` writes. Disks and time limits grow with it."""
        self.has_access_control = False
        self.network = Network(random, tasks)
        self.nodes: list[Node] = []
        """The current members of the cluster."""
        self.left: list[Node] = []
        """The nodes that were removed from the cluster."""
        self._first_count = nodes
        self._numbers = 0
        self._channels: dict[str, grpc.aio.Channel] = {}

    # --- Starting and stopping ----------------------------------------------------------------------------------------

    async def add_node(self) -> Node:
        """Creates a node with an empty directory and links to all others, and returns it without starting it."""
        self._numbers += 1
        node = Node(f"n{self._numbers}", self.root / f"n{self._numbers}", self.settings, bug=self.bug)
        if self.volume:
            node.volume = VOLUMES[self.volume](node.directory, DISK_BYTES_PER_KEY * self.preloaded_keys)
        await self.network.add_node(node.name, client_port=node.client_port, peer_port=node.peer_port)
        await self.network.add_redis_port(node.name, node.redis_port)
        self.nodes.append(node)
        for each in self.nodes:
            each.routes = self.network.routes(each.name)
            if each.running:
                await each.try_command("route", routes=each.routes)
        return node

    async def start(self) -> None:
        """Starts the nodes, initializes the cluster, and waits until every shard has a leader."""
        for _ in range(self._first_count):
            await self.add_node()
        for node in self.nodes:
            await node.start(wait=False)
        for node in self.nodes:
            await node.wait_ready()
        request = admin_pb2.InitRequest(peer_addresses=[node.peer_address for node in self.nodes], shards=self.shards)
        await self.call(self.nodes[0], "Init", request, 60.0)
        await self.wait_serving()
        await self.set("split", "off")  # Only a nemesis changes the number of shards.

    async def enable_access_control(self) -> None:
        """Adds the users of `ROLES`, and waits until every node makes clients sign in."""
        for name, role in ROLES.items():
            request = auth_pb2.AddUserRequest(name=name, roles=[role], password=PASSWORD.encode())
            await self.call_admin("AddUser", request, f"the user {name}")
        self.has_access_control = True
        for node in self.nodes:
            await self.call_admin("EnableAuth", auth_pb2.EnableAuthRequest(), "access control", nodes=[node])

    def user(self, name: str) -> str:
        """Returns `name` if access control is on, and otherwise the empty name."""
        return name if self.has_access_control else ""

    async def start_all(self) -> None:
        """Resumes or restarts every member, and waits until all listen."""
        for node in self.nodes:
            node.resume()
            await node.start(wait=False)
        for node in self.nodes:
            await node.wait_ready()

    async def forget(self, node: Node) -> None:
        """Kills a node that was removed from the cluster, and closes its links."""
        self.nodes.remove(node)
        self.left.append(node)
        node.close()
        await self.network.remove_node(node.name)
        channel = self._channels.pop(node.name, None)
        if channel is not None:
            await channel.close()

    async def close(self) -> None:
        """Kills all nodes, and releases their ports and mounts."""
        for channel in self._channels.values():
            await channel.close()
        for node in self.nodes:
            node.close()
        await self.network.close()

    @property
    def fully_replicated(self) -> bool:
        """Whether each node has a replica of each shard for certain: three nodes, and never another one."""
        return self._numbers == self._first_count == REPLICAS

    # --- Status -------------------------------------------------------------------------------------------------------

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    async def call(self, node: Node, method: str, request: Any, seconds: float) -> Any:
        """Calls a gRPC method of one of `STUBS` once, as the administrator. Raises: `grpc.RpcError`."""
        if node.name not in self._channels:
            self._channels[node.name] = grpc.aio.insecure_channel(node.address, CHANNEL_OPTIONS)
        stubs = (stub(self._channels[node.name]) for stub in STUBS)
        send = next(getattr(stub, method) for stub in stubs if hasattr(stub, method))
        return await send(request, timeout=seconds, metadata=metadata_of(self.user(ADMIN)))

    async def call_redis(self, node: Node, database: int, *command: str | bytes | int) -> object:
        """Sends a Redis command once, as the administrator, and returns its reply. Raises: `RedisError`."""
        url = redis_url(self.user(ADMIN), address=f"127.0.0.1:{node.redis_port}", database=database)
        redis: Any = Redis.from_url(url, retry=Retry(NoBackoff(), 0), socket_timeout=ADMIN_SECONDS)
        async with redis:
            return await redis.execute_command(*command)

    async def info(self) -> admin_pb2.GetClusterResponse:
        """The cluster as the first node that responds sees it. Raises: `ClusterUnavailable`."""
        for node in self.nodes:
            if node.up:
                try:
                    return cast(
                        "admin_pb2.GetClusterResponse",
                        await self.call(node, "GetCluster", admin_pb2.GetClusterRequest(), 2.0),
                    )
                except grpc.RpcError:
                    continue
        raise ClusterUnavailable("no node returns the status of the cluster")

    async def serving_shards(self) -> list[int]:
        """Returns the catalog and the shards that own slots, or only the catalog if no node responds."""
        try:
            return [each.shard for each in (await self.info()).shards if is_needed(each)] or [0]
        except ClusterUnavailable:
            return [0]

    async def leader(self, shard: int | None = None) -> Node | None:
        """Returns the node that leads a shard, as far as anybody knows. The default is the shard that owns slot 0."""
        try:
            info = await self.info()
        except ClusterUnavailable:
            return None
        names = {each.node: each.name for each in info.nodes}
        for each in info.shards:
            is_meant = any(owned.lo == 0 for owned in each.ranges) if shard is None else each.shard == shard
            if is_meant and each.leader_node in names:
                return next((node for node in self.nodes if node.name == names[each.leader_node]), None)
        return None

    async def pinned_slot(self, namespace: str, nodes: Sequence[Node] = ()) -> int | None:
        """Returns the slot of a namespace, or None if it is sharded or missing. Raises: `TimeoutError`."""
        listed = await self.call_admin("ListNamespaces", admin_pb2.ListNamespacesRequest(), "the listing", nodes=nodes)
        return {each.name: each.pinned_slot for each in listed.namespaces if each.HasField("pinned_slot")}.get(
            namespace
        )

    async def shard_of(self, database: int) -> tuple[admin_pb2.Shard, Node, list[Node]]:
        """Returns the shard of a pinned Redis database, its leader and its followers. Raises: `TimeoutError`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LEADER_SECONDS
        # A node lists a database a moment after another node has created it.
        while (slot := await self.pinned_slot(f"redis-{database}")) is None:
            if loop.time() > deadline:
                raise TimeoutError(f"database {database} is not listed as pinned after {LEADER_SECONDS:.0f} s")
            await asyncio.sleep(0.2)

        def is_meant(shard: admin_pb2.Shard) -> bool:
            return bool(shard.leader_node) and any(slot in range(each.lo, each.hi) for each in shard.ranges)

        info = await self.until(lambda info: any(map(is_meant, info.shards)), f"a leader of database {database}")
        shard, nodes = next(filter(is_meant, info.shards)), {each.node: self.node(each.name) for each in info.nodes}
        followers = [nodes[each.node] for each in shard.replicas if each.node != shard.leader_node]
        return shard, nodes[shard.leader_node], followers

    async def wait_serving(self, *, lag_max: int = 0) -> None:
        """Waits until no shard is being split, every shard has a leader, and every replica is at most `lag_max` entries behind it.

        While clients write, some replica nearly always lags, so `lag_max` must then be above 0.

        Raises: `TimeoutError`.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LEADER_SECONDS
        missing = ""
        while loop.time() < deadline:
            try:
                missing = self._missing(await self.info(), lag_max)
            except ClusterUnavailable as error:
                missing = str(error)
            if not missing:
                return
            await asyncio.sleep(5 * POLL_SECONDS)
        raise TimeoutError(f"after {LEADER_SECONDS:.0f} s of a healed network with all nodes up: {missing}")

    async def health_problem(self, *, verified: bool = False) -> str:
        """Returns why the cluster is not whole and healthy while clients write, or an empty string if it is.

        With `verified`, it also counts as a problem that a node is still verifying its states after a start.
        """
        if down := [node.name for node in self.nodes if not node.listening]:
            return f"not listening: {', '.join(down)}"
        try:
            info = await self.info()
        except ClusterUnavailable as error:
            return str(error)
        if len(info.nodes) != len(self.nodes):
            return f"it has {len(info.nodes)} nodes"
        recoveries = [each.text for each in info.findings if verified and each.code == "recovering"]
        return "; ".join([*info.problems, *recoveries]) or self._missing(info, LAG_UNDER_LOAD)

    def _missing(self, info: admin_pb2.GetClusterResponse, lag_max: int) -> str:
        """Returns which shard is being split, lacks a leader or has a replica more than `lag_max` entries behind, or an empty
        string.
        """
        if len(info.shards) <= self.shards:
            return f"{len(info.shards)} shards of {self.shards + 1} are known"
        if splits := [job for job in info.jobs if job.kind == "split"]:
            return f"job {splits[0].id} ({splits[0].what}) waits for {splits[0].note}"
        for shard in filter(is_needed, info.shards):
            if not shard.leader:
                return f"shard {shard.shard} has no leader"
            for replica in shard.replicas:
                if not replica.HasField("lag_entries") or replica.lag_entries > lag_max:
                    lag = replica.lag_entries if replica.HasField("lag_entries") else "unknown"
                    return f"shard {shard.shard}: replica {replica.replica} lags by {lag}"
        return ""

    async def states(self) -> list[dict[str, Any]]:
        """Every replica's index and state hash, as its own process tells them. Raises: `CommandFailed`."""
        found = []
        for node in self.nodes:
            response = await node.send_command("states")
            found += [{"node": node.name, **state} for state in response["states"]]
        return found

    async def follower_reads(self) -> int:
        """Returns how many linearizable reads followers have served since their processes last started. Raises:
        `CommandFailed`.
        """
        return sum([(await node.send_command("follower reads"))["count"] for node in self.nodes])

    # --- Membership ---------------------------------------------------------------------------------------------------

    async def ids(self) -> dict[str, int]:
        """Node ids by name. A replaced node leaves its name to the newer one only after it is removed."""
        return {each.name: each.node for each in (await self.info()).nodes}

    async def shards_on(self, node_id: int) -> list[int]:
        """The shards of which a node has a replica, the catalog included. Raises: `ClusterUnavailable`."""
        shards = (await self.info()).shards
        return [each.shard for each in shards if any(replica.node == node_id for replica in each.replicas)]

    async def call_admin(
        self, call: str, request: Any, what: str, *, may_refuse: bool = False, nodes: Sequence[Node] = ()
    ) -> Any:
        """Retries an admin RPC on `nodes`, or on all, until one accepts it, and returns the response. With `may_refuse`,
        it returns None if the cluster's state does not allow the request. Raises: `TimeoutError`.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CHANGE_SECONDS
        said = "nobody was asked"
        while loop.time() < deadline:
            for node in nodes or self.nodes:
                if not node.up:
                    continue
                try:
                    return await self.call(node, call, request, ADMIN_SECONDS)
                except grpc.aio.AioRpcError as error:
                    if may_refuse and error.code() in REFUSALS:
                        return None
                    said = f"{error.code().name}: {error.details()}"
            await asyncio.sleep(0.2)
        raise TimeoutError(f"{what} was not accepted in {CHANGE_SECONDS:.0f} s: {said}")

    async def transfer_leaderships(self, node: Node) -> None:
        """Transfers to a node the leadership of each data shard that it has a replica of. Raises: `TimeoutError`."""
        node_id = (await self.ids())[node.name]
        for shard in (await self.info()).shards:
            if shard.ranges and shard.leader_node != node_id and any(each.node == node_id for each in shard.replicas):
                request = admin_pb2.TransferLeaderRequest(shard=shard.shard, target_node=node_id)
                await self.call_admin(
                    "TransferLeader", request, f"the leader transfer of shard {shard.shard} to {node.name}"
                )

    async def join(self, node: Node) -> int:
        """Adds a started node to the cluster, and returns its node id."""
        request = admin_pb2.JoinNodeRequest(peer_address=node.peer_address)
        response = await self.call_admin("JoinNode", request, f"the join of {node.name}")
        return int(response.node)

    async def change(self, shard: int, action: str, node: int, target: int | None = None) -> None:
        """Adds, removes or moves a replica of a shard, and waits until the change is done. Raises: `TimeoutError`."""
        value = admin_pb2.ReplicaAction.Value(f"REPLICA_ACTION_{action}")
        request = admin_pb2.ChangeReplicasRequest(shard=shard, action=value, node=node, target_node=target)
        what = f"{action} in shard {shard}"
        await self.call_admin("ChangeReplicas", request, what)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CHANGE_SECONDS
        change = "not asked"
        while loop.time() < deadline:
            try:
                change = next((each.change for each in (await self.info()).shards if each.shard == shard), "unknown")
            except ClusterUnavailable as error:
                change = str(error)
            if not change:
                return
            await asyncio.sleep(0.1)
        raise TimeoutError(f"{what} was not done in {CHANGE_SECONDS:.0f} s: {change}")

    async def remove(self, node_id: int) -> None:
        """Removes a node without replicas from the cluster."""
        await self.call_admin("RemoveNode", admin_pb2.RemoveNodeRequest(node=node_id), f"the removal of node {node_id}")

    # --- Operations ---------------------------------------------------------------------------------------------------

    async def speed_up_balancer(self) -> None:
        """Makes the cluster heal and balance within seconds."""
        for name, value in FAST_BALANCER.items():
            await self.set(name, value)

    async def set(self, name: str, value: str) -> None:
        """Changes a setting of the whole cluster."""
        await self.call_admin("ChangeSetting", admin_pb2.ChangeSettingRequest(name=name, value=value), name)

    async def begin_split(self, shard: int, key: str, at: int | None = None) -> int:
        """Submits the split of a shard under the idempotency key `key`, and returns the id of its job. It returns 0 if
        the cluster refuses, as it does if the shard was split meanwhile. Raises: `TimeoutError`.
        """
        request = admin_pb2.SplitShardRequest(shard=shard, at=at, key=key)
        response = await self.call_admin("SplitShard", request, f"the split of shard {shard}", may_refuse=True)
        return 0 if response is None else int(response.job)

    async def end_of_job(self, job_id: int) -> admin_pb2.Job:
        """Waits until a job has ended, and returns it. Raises: `TimeoutError`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + OPERATION_SECONDS
        request, what = admin_pb2.GetJobRequest(name=str(job_id)), f"the question for job {job_id}"
        while (job := (await self.call_admin("GetJob", request, what)).job).state in (
            "queued",
            "running",
            "cancelling",
        ):
            if loop.time() >= deadline:
                steps = [each.change for each in (await self.info()).shards if each.change]
                raise TimeoutError(
                    f"job {job_id} ({job.what}) did not end in {OPERATION_SECONDS:.0f} s: {job.note}; {steps}"
                )
            await asyncio.sleep(0.1)
        assert isinstance(job, admin_pb2.Job)
        return job

    async def decommission(self, node_id: int) -> None:
        """Decommissions a node, and waits until it has left the cluster. Raises: `TimeoutError`."""
        what = f"the decommission of node {node_id}"
        request = admin_pb2.ChangeNodesRequest(
            action=admin_pb2.NODE_ACTION_DECOMMISSION, nodes=[node_id], key=f"out-{node_id}"
        )
        await self.call_admin("ChangeNodes", request, what)
        await self.until(lambda info: all(each.node != node_id for each in info.nodes), what)

    async def until(
        self, is_so: Callable[[admin_pb2.GetClusterResponse], bool], what: str
    ) -> admin_pb2.GetClusterResponse:
        """Returns the cluster's status once `is_so` accepts it. `what` names the condition. Raises: `TimeoutError`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + OPERATION_SECONDS
        said = ["no node responds"]
        while loop.time() < deadline:
            with contextlib.suppress(ClusterUnavailable):
                info = await self.info()
                if info.shards and is_so(info):
                    return info
                said = [*info.problems, *info.notices, *(shard.change for shard in info.shards if shard.change)]
            await asyncio.sleep(0.3)
        raise TimeoutError(f"waited {OPERATION_SECONDS:.0f} s for {what}: {'; '.join(said)}")

    async def command(
        self, *words: str, nodes: Sequence[Node] = (), seconds: float = OPERATION_SECONDS
    ) -> AsyncGenerator[str]:
        """Runs `raftcache` against `nodes`, or all, and yields its lines as they come. Raises: `RuntimeError` if it fails."""
        target = f"--endpoints={','.join(node.address for node in nodes or self.nodes)}", f"--timeout={seconds}s"
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "raftcache.cli", *words, *target),
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            env=os.environ | environment_of(self.user(ADMIN)),
        )
        assert process.stderr is not None
        said = []
        try:
            async for line in process.stderr:
                said.append(line.decode())
                yield said[-1]
            if status := await process.wait():
                raise RuntimeError(f"raftcache {' '.join(words)} ended with {status}: {''.join(said[-4:])}")
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


def is_needed(shard: admin_pb2.Shard) -> bool:
    """Returns whether the shard is the catalog or owns slots. One that a split is filling, or has closed, does not."""
    return not shard.shard or bool(shard.ranges)
