"""A node's settings, data directory and timers reach its access control, which is ready before any client port opens."""

import asyncio
import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raftcache.auth.audit import REPEATS_MAX, AuditKind
from raftcache.auth.authorizer import TableState
from raftcache.auth.login import Login
from raftcache.config.load import load
from raftcache.config.settings import Config
from raftcache.errors import Unauthenticated, Unavailable
from raftcache.node.admin.auth.node_state import AUTH_STATE
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.auth_sync import AuthSync
from raftcache.server import process
from raftcache.server.access_control import AccessControl
from raftcache.server.listeners import ListenerGroup
from raftcache.server.system import garbage_collector
from raftcache.server.system.audit_output import ACCESS_FILE
from tests.framework.auth import ADDRESS, AuthBench
from tests.framework.nodes.cluster import InProcessCluster, administer

REQUIRED = {"auth.required": True}


def settings(home: Path, flags: dict[str, Any] | None = None) -> Config:
    return load(flags={"node.data_dir": str(home), "storage.disk_free_bytes_min": 0} | (flags or {}))


def attach(config: Config, nodes: InProcessCluster) -> closing[AccessControl]:
    """Returns the access control of node 1, for a `with` statement."""
    assert nodes[1].server is not None
    return closing(
        AccessControl(config, nodes[1].server, SimpleNamespace(has_peers_of_other_users=bool), supervised=False)
    )


@pytest.mark.parametrize("is_member", [False, True])
async def test_a_node_that_requires_access_control_refuses_strangers(tmp_path: Path, is_member: bool) -> None:
    """That holds before it is in a cluster, and in a cluster whose table says that access control is off."""
    nodes = InProcessCluster(1, init=is_member)
    with attach(settings(tmp_path, REQUIRED), nodes) as access, pytest.raises(Unauthenticated):
        access.authorizer.permissions(Login(ADDRESS), "test")


async def test_quarantined_files_keep_a_node_without_a_cluster_closed(tmp_path: Path) -> None:
    """An empty data directory leaves it open, and one with the unreadable files of an earlier node does not."""
    with attach(settings(tmp_path), InProcessCluster(1, init=False)) as access:
        assert access.authorizer.permissions(Login(ADDRESS), "test").all_keys
    (tmp_path / "quarantine" / "1").mkdir(parents=True)
    with attach(settings(tmp_path), InProcessCluster(1, init=False)) as access, pytest.raises(Unavailable):
        access.authorizer.permissions(Login(ADDRESS), "test")


def test_a_restarted_member_confirms_its_table_while_it_starts(tmp_path: Path) -> None:
    """`start` reads the catalog by its own timer, and returns only when the node can admit users."""
    nodes, table = InProcessCluster(1), AuthBench().authorizer.table
    assert nodes[1].server is not None
    administer(nodes, PeerClient(nodes[1].server).update_metadata(lambda metadata: replace(metadata, auth=table)))

    async def states() -> tuple[TableState, TableState]:
        with attach(settings(tmp_path), nodes) as access:
            before = access.authorizer.state
            await access.start()
            return before, access.authorizer.state

    assert (TableState.EXPIRED, TableState.CURRENT) == administer(nodes, states())


def test_the_table_of_a_node_that_requires_access_control_expires_though_it_is_switched_off(tmp_path: Path) -> None:
    """Such a node checks credentials by that table, so it may miss revocations only for the grace period."""
    nodes, config = InProcessCluster(1), settings(tmp_path, REQUIRED)

    async def state_after_grace_period() -> TableState:
        with attach(config, nodes) as access:
            await access.start()
            assert TableState.CURRENT is access.authorizer.state
            nodes[1].clock.advance_ms(config.auth.grace_ms + 1)
            access.sync.tick()
            return access.authorizer.state

    assert TableState.EXPIRED is administer(nodes, state_after_grace_period())


@pytest.mark.parametrize(
    ("host", "certificates", "is_plain"),
    [("127.0.0.1", [], False), ("192.0.2.1", ["client"], True), ("192.0.2.1", ["peer"], False)],
)
def test_a_node_reports_a_peer_port_that_is_open_to_the_network(
    tmp_path: Path, host: str, certificates: list[str], is_plain: bool
) -> None:
    """`raftcache auth enable` warns of it, and TLS on another port does not count."""
    files = {f"tls.{kind}": f"{port}=file" for port in certificates for kind in ("cert", "key", "ca")}
    files["tls.client_auth"] = "required" if "client" in certificates else "off"
    nodes, config = InProcessCluster(1), settings(tmp_path, files | {"listen.peer": f"{host}:1", "tls.insecure": True})

    async def reported() -> list[bool]:
        assert nodes[1].server is not None
        with attach(config, nodes):
            states = await PeerClient(nodes[1].server).call_all([nodes[1].node], AUTH_STATE, None)
        return [state.plain_peer_port for state in states.values()]

    assert [is_plain] == administer(nodes, reported())


async def test_a_stopping_node_writes_how_many_audit_records_it_has_suppressed(tmp_path: Path) -> None:
    """The count is in the file when `close` returns, although its time window has not ended."""
    with attach(settings(tmp_path), InProcessCluster(1, init=False)) as access:
        for _ in range(REPEATS_MAX + 3):
            access.authorizer.audit.record(AuditKind.REFUSAL, user="ada", address=ADDRESS, action="get", result="no")
    assert 3 == json.loads((tmp_path / ACCESS_FILE).read_text().splitlines()[-1]).get("suppressed")


async def test_a_process_catches_up_before_it_opens_its_client_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its node also knows of `auth.required`, by which `init` and `join` keep it out of an open cluster."""
    steps: list[str] = []

    async def catch_up(sync: AuthSync) -> None:
        await asyncio.sleep(0)
        steps.append(f"caught up, required: {sync._node.auth_required}")

    async def listen(*_: object) -> dict[str, tuple[str, int]]:
        steps.append("listening")
        return {}

    monkeypatch.setattr(AuthSync, "catch_up", catch_up)
    monkeypatch.setattr(ListenerGroup, "start", listen)
    # A node tunes the garbage collector, which would affect all later tests.
    monkeypatch.setattr(garbage_collector, "gc", Mock())
    ports = {f"listen.{name}": "127.0.0.1:0" for name in ("client", "peer", "admin")}
    node = process.NodeProcess(settings(tmp_path, REQUIRED | ports), on_ready=lambda _: node.stop())
    await node.run()
    assert ["caught up, required: True", "listening"] == steps
