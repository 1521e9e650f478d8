"""A provisioning script may repeat `raftcache init` with the credentials that it gave the first time."""

from pathlib import Path

import pytest

from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.shell import Run
from tests.framework.processes.cluster import running


@pytest.mark.slow
def test_init_can_be_repeated_with_a_token_that_has_ended(run: Run, tmp_path: Path) -> None:
    """A bootstrap token ends when the cluster exists, but a cluster without access control needs none."""
    (token := tmp_path / "bootstrap.token").write_text("x" * 40)
    with running(tmp_path, nodes=1, shards=1) as cluster:
        (node,) = cluster.nodes
        result = run("init", node.peer_address, "--endpoints", node.address, "--token-file", str(token))
    assert (ExitCode.OK, True) == (result.exit_code, "already form cluster" in result.stdout), result.stderr
