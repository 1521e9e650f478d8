"""`raftcache shard split`, against a cluster in this process."""

import json

import pytest

from raftcache.catalog.jobs import DrainSpec
from raftcache.catalog.settings import PUBLIC_SETTINGS
from raftcache.model.ids import NodeId
from raftcache.statemachine.model.slots import slot_of
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.in_process_admin import serve_admin_calls
from tests.framework.cli.shell import Run
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.cluster import InProcessCluster, administer


@pytest.fixture
def nodes(run: Run, monkeypatch: pytest.MonkeyPatch) -> InProcessCluster:
    """A cluster of three nodes and one shard, which the command line calls. `run` clears the environment first."""
    servers = RedisServers(3, shards=1)
    serve_admin_calls(servers, monkeypatch)
    return servers.nodes


@pytest.mark.slow
def test_dry_run_says_where_the_keys_halve_and_changes_nothing(nodes: InProcessCluster, run: Run) -> None:
    """The dry run names a slot between the keys, and warns of a slot that has most of them."""
    for key in (b"{bar}1", b"{bar}2", b"{bar}3", b"foo"):
        nodes.put(nodes[1], key)
    said = run("shard", "split", "1", "--dry-run").stdout
    assert "with 75% and 25% of its keys" in said
    assert f"slot {slot_of(b'bar')} alone has 75%" in said
    assert {} == nodes[1].engine.metadata.jobs


@pytest.mark.slow
def test_repeated_command_finds_its_job(nodes: InProcessCluster, run: Run) -> None:
    """The command submits one job however often it is given, with its job id also after the split."""
    command = "shard", "split", "1", "--job-id", "once", "--reason", "too hot", "-o", "json"
    first = json.loads(run(*command).stdout)
    assert first["jobs"] == json.loads(run("shard", "split", "1", "-o", "json").stdout)["jobs"]
    nodes.until(lambda: not nodes[1].engine.metadata.open_jobs(), "the split")
    assert (first["jobs"], 8192) == tuple(json.loads(run(*command).stdout)[name] for name in ("jobs", "at"))
    rows = [line.split()[:2] for line in run("shard", "list", "--all").stdout.partition("\nshard ")[0].splitlines()[1:]]
    assert [["0", "catalog"], ["1", "closed"], ["2", "0-8191"], ["3", "8192-16383"]] == rows
    shards = json.loads(run("status", "-o", "json").stdout)["shards"]
    assert [2, 3] == [shard["shard"] for shard in shards if shard["state_bytes"] is not None]
    assert "was split into shards 2 and 3" in run("shard", "split", "1").stderr
    assert "too hot; its slots went to shards 2 and 3" in run("jobs", "list", "--ended").stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (("0",), ExitCode.USAGE, "holds the cluster metadata"),
        (("9",), ExitCode.NOT_FOUND, "no shard 9"),
        (("1", "--at", "0"), ExitCode.USAGE, "from 1 to 16383"),
        (("1", "--at", "5", "--by", "load"), ExitCode.USAGE, "specify only one of them"),
        (("1", "--by", "load"), ExitCode.PRECONDITION, "too few requests"),
    ],
)
def test_impossible_split_is_refused(
    nodes: InProcessCluster, run: Run, words: tuple[str, ...], code: ExitCode, message: str
) -> None:
    """A split that cannot be made is refused with the reason, and no job is submitted."""
    result = run("shard", "split", *words)
    assert (code, True) == (result.exit_code, message in result.stderr), result.stderr
    assert {} == nodes[1].engine.metadata.jobs


@pytest.mark.slow
def test_split_needs_enough_active_hosts(nodes: InProcessCluster, run: Run) -> None:
    """A split is refused while a drained node leaves too few hosts for the new shards."""
    administer(nodes, nodes[1].administration.jobs.submit(DrainSpec((NodeId(3),))))
    assert "undrain a node first" in run("shard", "split", "1").stderr


def test_cluster_show_has_the_changed_setting_among_all_others(nodes: InProcessCluster, run: Run) -> None:
    """The node supplies the defaults. With a name, the command prints only the value, for scripts."""
    run("cluster", "set", "split.retention", "1d")
    rows = [line.split() for line in run("cluster", "show").stdout.splitlines()[1:]]
    assert sorted([*PUBLIC_SETTINGS, "split.retention"]) == [row[0] for row in rows]
    assert ["split.retention", "24h", "10m"] in rows
    assert "2GiB\n" == run("cluster", "show", "split.size").stdout
    assert ExitCode.NOT_FOUND == run("cluster", "show", "splits").exit_code
