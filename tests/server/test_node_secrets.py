"""A node's own secrets sign in where and while they should, and a node that requires access control stays closed."""

import errno
import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftcache.auth.authorizer import Authorizer, standalone_authorizer
from raftcache.auth.login import Login
from raftcache.auth.table import AuthTable
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.restore import RESTORE_AWAITED
from raftcache.config.load import load
from raftcache.config.settings import Config
from raftcache.errors import ConfigError, PreconditionFailed
from raftcache.model.ids import CATALOG_SHARD, ClusterId, NodeId
from raftcache.node.admin.peer_client import PeerClient
from raftcache.server.access_control import NodeSecrets
from raftcache.server.node_files import DiskNodeFiles
from raftcache.server.start_checks import check_auth_settings
from raftcache.server.system.node_secrets import DIGEST_VARIABLE, write_admin_token
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.fs.disk import OsDisk, exit_process
from raftcache.storage.wal.wal import WalConfig
from tests.framework.auth import ADDRESS, AuthBench
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, administer, join
from tests.framework.nodes.metadata import submit

BOOTSTRAP = b"0123456789abcdef" * 2


@pytest.fixture
def config(tmp_path: Path) -> Config:
    """The settings of a node that requires access control, with an empty data directory and a bootstrap token."""
    (tmp_path / "data").mkdir()
    (tmp_path / "bootstrap").write_bytes(BOOTSTRAP + b"\n")
    paths = {"node.data_dir": str(tmp_path / "data"), "auth.bootstrap_token_file": str(tmp_path / "bootstrap")}
    return load(flags={"auth.required": True, **paths})


def attach(config: Config, node: InProcessNode, *, supervised: bool = False) -> Authorizer:
    """Returns an authorizer with access control on and the secrets that a starting `node` gives it."""
    assert node.server is not None
    authorizer = standalone_authorizer()
    authorizer.set_table(AuthTable(enabled=True))
    NodeSecrets(config, node.server, authorizer, supervised=supervised)
    return authorizer


def admits(authorizer: Authorizer, secret: bytes) -> bool:
    return authorizer.is_signed_in(Login(ADDRESS, secret=secret))


def admin_token(config: Config) -> bytes:
    return Path(config.node.data_dir, "admin.token").read_bytes().strip()


def test_each_start_has_a_new_private_admin_token(config: Config) -> None:
    """The token of an earlier start, or of a copied directory, is worthless, and a widened mode does not last."""
    node, path = InProcessCluster(1)[1], Path(config.node.data_dir, "admin.token")
    attach(config, node)
    old = admin_token(config)
    path.chmod(0o644)
    authorizer = attach(config, node)
    assert (True, False, False) == tuple(admits(authorizer, each) for each in (admin_token(config), old, b""))
    assert 0o600 == path.stat().st_mode & 0o777


def test_a_full_disk_does_not_keep_a_node_from_starting(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node reports that it has no admin token, and the old one stays invalid."""
    node = InProcessCluster(1)[1]
    attach(config, node)
    old = admin_token(config)

    def refuse(*_: Any) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", refuse)
        authorizer = attach(config, node)
    assert not admits(authorizer, old)
    assert "No space left" in str(node.observer.of("node_secret_unusable"))
    assert [] == os.listdir(config.node.data_dir)


def test_the_nodes_of_a_host_share_its_admin_token(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    """Any of them may get a connection to the shared port; and the token does not make the directory look foreign."""
    monkeypatch.setenv(DIGEST_VARIABLE, write_admin_token(config.node.data_dir))
    token = admin_token(config)
    assert [True, True] == [admits(attach(config, node, supervised=True), token) for node in InProcessCluster(2)]
    DataDirectory.open(OsDisk(), config.node.data_dir, process_id=1, new_node_id=lambda: NodeId(1)).close()


def test_a_node_without_a_supervisor_ignores_a_digest_in_its_environment(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It writes a token of its own, so a variable that it has inherited by accident lets nobody in."""
    monkeypatch.setenv(DIGEST_VARIABLE, write_admin_token(config.node.data_dir))
    inherited = admin_token(config)
    authorizer = attach(config, InProcessCluster(1)[1])
    assert (False, True) == (admits(authorizer, inherited), admits(authorizer, admin_token(config)))


def test_the_bootstrap_token_ends_with_init(config: Config) -> None:
    """A member refuses it, also after a restart with the same settings."""
    nodes = InProcessCluster(1, init=False)
    authorizer = attach(config, nodes[1])
    assert admits(authorizer, BOOTSTRAP)
    nodes.init(1)
    assert (False, False) == (admits(authorizer, BOOTSTRAP), admits(attach(config, nodes[1]), BOOTSTRAP))


def test_the_bootstrap_token_never_opens_an_existing_cluster(config: Config) -> None:
    """A node that joins stops accepting it at that moment."""
    nodes = InProcessCluster(1)
    fresh = nodes.add()
    authorizer = attach(config, fresh)
    assert admits(authorizer, BOOTSTRAP)
    join(nodes, fresh, nodes.lead(CATALOG_SHARD))
    assert not admits(authorizer, BOOTSTRAP)


@pytest.mark.parametrize("content", [b"", BOOTSTRAP[1:], BOOTSTRAP + b"\nmore", b"\xff" * 40])
def test_a_weak_bootstrap_token_is_refused_without_being_shown(config: Config, content: bytes) -> None:
    """An empty or short file must not become an administrator's secret."""
    Path(config.auth.bootstrap_token_file).write_bytes(content)
    with pytest.raises(ConfigError, match=r"a single word of 32 to|not UTF-8 text") as caught:
        check_auth_settings(config)
    assert "abcdef" not in caught.value.message
    assert not admits(attach(config, InProcessCluster(1, init=False)[1]), content)


def save_member(path: Path, *, epoch: int, enabled: bool, restoring: bool = False) -> DataDirectory:
    """Makes `path` the data directory of a stopped member that has saved metadata with access control on or off."""
    data = DataDirectory.open(OsDisk(), str(path), process_id=1, new_node_id=lambda: NodeId(epoch))
    metadata = ClusterMetadata(ClusterId(7), epoch, auth=AuthTable(enabled=enabled))
    metadata = submit(metadata, RESTORE_AWAITED) if restoring else metadata
    assert DiskNodeFiles(OsDisk(), data, WalConfig(), exit_process).save_metadata(metadata)
    data.set_cluster(metadata.cluster)
    data.close()
    return data


def test_a_member_of_an_open_cluster_is_refused_before_it_recovers(config: Config) -> None:
    """The newest metadata on the host decides, and a member needs no bootstrap token."""
    home = Path(config.node.data_dir)
    check_auth_settings(config)
    save_member(home, epoch=1, enabled=False)
    Path(config.auth.bootstrap_token_file).unlink()
    with pytest.raises(ConfigError, match=r"auth\.required: .*previous settings.*raftcache auth enable"):
        check_auth_settings(config)
    check_auth_settings(replace(config, auth=replace(config.auth, required=False)))
    (home / "nodes").mkdir()
    save_member(home / "nodes" / "2", epoch=2, enabled=True)
    check_auth_settings(config)


def test_a_node_that_awaits_a_restore_may_start_again(config: Config) -> None:
    """Access control is still off in its cluster, which gets its users from the backup."""
    save_member(Path(config.node.data_dir), epoch=1, enabled=False, restoring=True)
    check_auth_settings(config)


@pytest.mark.parametrize("fault", ["damaged metadata", "stale copy"])
def test_a_node_that_the_cluster_can_repair_may_start(config: Config, fault: str) -> None:
    """What its files say about access control does not count, and it refuses anonymous clients in any case."""
    home = Path(config.node.data_dir)
    data = save_member(home, epoch=1, enabled=False)
    with pytest.raises(ConfigError):
        check_auth_settings(config)
    if fault == "stale copy":
        data.boot_ids.mark_stale("a peer has seen it further along")
    else:
        (home / "metadata.json").write_bytes(b"1 00000000\n{}")
    check_auth_settings(config)


def require_auth(node: InProcessNode) -> InProcessNode:
    assert node.server is not None
    node.server.auth_required = True
    return node


def test_a_node_that_requires_access_control_enters_no_open_cluster() -> None:
    """Joining and replacing are refused with advice and change nothing, until access control is on."""
    nodes = InProcessCluster(3)
    fresh, member = require_auth(nodes.add()), nodes.lead(CATALOG_SHARD)
    admin = member.administration
    for call in (partial(admin.node_join, fresh.address), partial(admin.node_replace, [NodeId(2)], fresh.address)):
        with pytest.raises(PreconditionFailed, match=r"auth\.required.*raftcache auth enable"):
            administer(nodes, call())
    assert fresh.node not in member.engine.metadata.nodes
    table = AuthBench().authorizer.table
    assert member.server is not None
    administer(nodes, PeerClient(member.server).update_metadata(lambda metadata: replace(metadata, auth=table)))
    join(nodes, fresh, member)
    assert fresh.engine.metadata.auth.enabled


def test_init_without_an_administrator_is_refused_if_any_node_requires_access_control() -> None:
    """No node becomes a member, so the command can be repeated with `--admin`."""
    nodes = InProcessCluster(3, init=False)
    require_auth(nodes[3])
    with pytest.raises(PreconditionFailed, match="init --admin"):
        administer(nodes, nodes[1].administration.init([node.address for node in nodes], 1))
    assert [None] * 3 == [node.server.cluster for node in nodes if node.server is not None]
