"""The commands for access control against real node processes, with a table of users at its size limit."""

import shlex
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from raftcache.admin.v1 import admin_pb2, auth_pb2, auth_pb2_grpc
from raftcache.shard.reconcile.document_store import PATCHES_KEPT
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.shell import Run
from tests.framework.processes.cluster import Cluster, wait_until

pytestmark = pytest.mark.long


def test_cluster_is_closed_from_its_init_and_carries_a_full_table(run: Run, tmp_path: Path) -> None:
    """Monitors see no key; the catalog stores the full table as a whole, and a lagging and a new node receive it."""

    def command(line: str, code: ExitCode = ExitCode.OK, **options: str) -> str:
        result = run(*shlex.split(line), **options)
        assert code == result.exit_code, result.output
        return result.stdout

    with closing(Cluster(tmp_path, settings={"auth.required": True})) as cluster:
        first = cluster.nodes[0]
        for node in cluster.nodes:
            node.start()
        here = f"--endpoint {first.address}"
        init = f"{here} init {' '.join(node.peer_address for node in cluster.nodes)} --shards 1"
        by_node = f"--token-file {first.data}/admin.token"
        command(f"{init} {by_node}", ExitCode.PRECONDITION)
        command(f"{init} --admin ada --password-stdin", ExitCode.PERMISSION, input="ada's password")
        assert "3 nodes" in command(f"{init} {by_node} --admin ada --password-stdin", input="ada's password")
        assert "already" in command(f"{init} --admin ada --password-stdin", input="ada's password")

        command(f"{here} {by_node} put card:4111 secret:value")
        command(f"{here} {by_node} auth user add mona --role monitor --no-password")
        tokens = {user: command(f"{here} {by_node} auth token create {user}").strip() for user in ("ada", "mona")}
        ada, mona = ({"metadata": [("authorization", f"Bearer {each}")], "timeout": 30} for each in tokens.values())
        admin = cluster.admin(first)
        status = admin.GetCluster(admin_pb2.GetClusterRequest(), **mona)
        seen = [status, admin.ListEvents(admin_pb2.ListEventsRequest(), **mona)]
        seen += [
            admin.ExamineNode(admin_pb2.ExamineNodeRequest(node=n.node, metrics=True), **mona) for n in status.nodes
        ]
        assert "access_changed" in str(seen)
        assert [] == [word for word in ("card:", "secret:value", "argon2", tokens["ada"]) if word in str(seen)]

        # The calls go through a follower, which must forward the catalog's large write.
        leader = next(node.name for node in status.nodes if node.node == status.shards[0].leader_node)
        asked, lagging = [node for node in cluster.nodes if node.name != leader]
        auth = auth_pb2_grpc.AuthServiceStub(cluster.channel(asked.address))
        lagging.kill()
        for number in range(PATCHES_KEPT - 100):
            auth.AddUser(auth_pb2.AddUserRequest(name=f"user-{number}"), **ada)
        keys = [auth_pb2.KeyGrant(access="read", namespace="*", prefix=b"%200d" % number) for number in range(256)]

        def fill() -> None:
            for number in range(100):
                auth.CreateRole(auth_pb2.CreateRoleRequest(name=f"r{number}", rights={"keys": keys}), **ada)

        with pytest.raises(grpc.RpcError, match="MiB in total"):
            fill()
        for number in range(100):
            change = auth.DeleteUser(auth_pb2.DeleteUserRequest(name=f"user-{number}"), **ada).change
            assert [lagging.name] == change.lagging_nodes
        lagging.start()
        joining = cluster.add_node()
        joining.start()
        cluster.admin(asked).JoinNode(admin_pb2.JoinNodeRequest(peer_address=joining.peer_address), **ada)

        def states() -> list[auth_pb2.NodeAuthStatus]:
            return list(auth.GetAuthStatus(auth_pb2.GetAuthStatusRequest(), **mona).nodes)

        wait_until(lambda: ["current"] * 4 == [node.table for node in states()], "all nodes to have the table")
        assert min(node.epoch for node in states()) > PATCHES_KEPT
        for node in (lagging, joining):
            listed = command(f"--endpoint {node.address} --token-file {node.data}/admin.token auth user list")
            assert ("user-99 " in listed, "user-100 " in listed) == (False, True)
