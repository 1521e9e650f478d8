"""`init` and `backup restore` work with credentials that a new cluster does not know yet, or never will."""

from pathlib import Path
from typing import Any

import pytest

from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.auth.table import AuthTable
from raftcache.backup import loader
from raftcache.errors import NotInCluster, Unauthenticated
from raftcache.storage.backup.archive import BackupArchive
from raftcache.toolkit.admin_client import AdminClient
from tests.framework.cli.fake_admin import FakeAdmin
from tests.framework.cli.in_process_admin import serve_admin_calls
from tests.framework.cli.shell import Run
from tests.framework.gateway.redis_servers import RedisServers


def check_credentials(monkeypatch: pytest.MonkeyPatch, *, has_users: bool, loses_response: bool = False) -> None:
    """Gives all commands a token. The cluster rejects it, until the restore of a backup that `has_users` has begun, and
    requires it from then on. If it `loses_response`, the client repeats that first call.
    """
    call, is_enabled = AdminClient._call, False

    def checked(admin: AdminClient, endpoint: str, request: Any, *rest: Any) -> Any:
        nonlocal is_enabled
        if bool(admin._target.credentials) != is_enabled:
            raise Unauthenticated("the token is missing or unknown")
        if isinstance(request, auth_pb2.WhoAmIRequest):
            return auth_pb2.WhoAmIResponse(enabled=is_enabled)
        response = call(admin, endpoint, request, *rest)
        if isinstance(request, admin_pb2.BeginRestoreRequest):
            response.access_control = is_enabled = has_users
            if loses_response and not admin._target.credentials:
                return checked(admin, endpoint, request, *rest)
        return response

    monkeypatch.setattr(AdminClient, "_call", checked)
    monkeypatch.setenv("RAFTCACHE_TOKEN", "rct_0123456789ab_" + "0" * 64)


@pytest.mark.parametrize(("has_users", "loses_response"), [(False, False), (True, False), (True, True)])
def test_a_restore_signs_in_only_once_the_cluster_has_the_saved_users(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_users: bool, loses_response: bool
) -> None:
    """One run writes the keys and opens the cluster."""
    old, new = RedisServers(1), RedisServers(1)
    old.connect(old.nodes[1]).call("SET k v")
    machine = old.nodes[1].replica().machine
    machine.flush()
    archive = BackupArchive(str(tmp_path), "one")
    archive.save_states([machine.table.records.stored], cluster=1, settings={}, auth=AuthTable(), now_ms=0)
    monkeypatch.setattr(loader, "THREADS", 1)
    serve_admin_calls(new, monkeypatch)
    check_credentials(monkeypatch, has_users=has_users, loses_response=loses_response)
    result = run("backup", "restore", str(tmp_path))
    assert 0 == result.exit_code, result.output
    assert b"v" == new.connect(new.nodes[1]).call("GET k")


def test_init_reads_the_new_cluster_without_unknown_credentials(
    run: Run, admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node accepts any token until it belongs to a cluster."""
    admin.cluster_error, call = NotInCluster("this node does not belong to a cluster yet"), AdminClient._call
    check_credentials(monkeypatch, has_users=False)
    checked = AdminClient._call

    def checked_once_created(*arguments: Any) -> Any:
        return call(*arguments) if admin.cluster_error else checked(*arguments)

    monkeypatch.setattr(AdminClient, "_call", checked_once_created)
    result = run("init", "--endpoint", admin.address, "--peers", "a:1")
    assert (0, True) == (result.exit_code, "of 3 nodes" in result.stdout), result.output
