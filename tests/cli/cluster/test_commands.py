"""Commands for operators, against a fake node with scripted responses."""

import json
import threading

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.catalog.metadata import NodeMetadata, initial_metadata
from raftcache.errors import (
    Corruption,
    InvalidRequest,
    NotInCluster,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    PreconditionFailed,
    RaftCacheError,
    Unauthenticated,
    Unavailable,
)
from raftcache.model.ids import SHARDS_MAX, ClusterId, NodeId
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.fake_admin import CLUSTER, A, B, C, FakeAdmin, small_cluster
from tests.framework.cli.shell import Run

DEAD = "127.0.0.1:9"
"""Nobody listens there."""


def test_status_of_a_healthy_cluster_ends_with_zero(run: Run, admin: FakeAdmin) -> None:
    """The status of a healthy cluster exits with 0 and shows nodes, shards and the number of tolerated failures."""
    result = run("status", "--endpoint", admin.address)
    assert ExitCode.OK == result.exit_code
    assert f"cluster {CLUSTER}: healthy; tolerates 1 node failure\n" in result.stdout
    assert "catalog (shard 0): leader n1; replicas n1 n2 n3" in result.stdout
    assert "n1 n2 n3" in result.stdout


def test_status_shows_which_build_each_node_runs(run: Run, admin: FakeAdmin) -> None:
    """Both builds may serve in one cluster. A node of an older release does not say."""
    nodes = admin.clusters[0].nodes
    nodes[0].build, nodes[1].build = "compiled", "interpreted"
    lines = run("status", "--endpoint", admin.address).stdout.splitlines()
    for name, version in (("n1", ".dev (compiled) "), ("n2", ".dev (interpreted) "), ("n3", ".dev  ")):
        assert any(line.startswith(name) and version in line for line in lines), name
    document = json.loads(run("status", "-o", "json", "--endpoint", admin.address).stdout)
    assert ["compiled", "interpreted", None] == [node["build"] for node in document["nodes"]]


def test_setting_of_the_cluster_is_changed_and_shown(run: Run, admin: FakeAdmin) -> None:
    """The nodes know which settings there are, so a command of an older release can change those of a newer one."""
    result = run("cluster", "set", "read-leases", "on", "--endpoint", admin.address)
    assert (ExitCode.OK, "is on now\n") == (result.exit_code, result.stdout)
    assert [admin_pb2.ChangeSettingRequest(name="read-leases", value="on")] == admin.changes
    admin.clusters[0].settings.update({"read-leases": "on", "heal": "off"})
    assert "\nsettings: heal off; read-leases on\n" in run("status", "--endpoint", admin.address).stdout


def test_status_of_an_unhealthy_cluster_ends_with_five_and_says_why(run: Run, admin: FakeAdmin) -> None:
    """The status names nodes that are down, lagging replicas, learners and blocked changes."""
    (cluster,) = admin.clusters
    cluster.healthy, cluster.failure_tolerance = False, 0
    cluster.findings.add(severity="problem", text="node n3 does not respond")
    cluster.findings.add(severity="notice", text="node n1: a certificate expires")
    cluster.nodes[2].alive = False
    shard = cluster.shards[1]
    shard.leader, shard.change, shard.failure_tolerance = 0, "move, waits", -1
    shard.ClearField("keys")
    shard.replicas[1].lag_entries = 12
    shard.replicas[2].role, shard.replicas[2].membership = "unknown", "learner"
    result = run("status", "--endpoint", admin.address)
    assert ExitCode.UNHEALTHY == result.exit_code
    for text in (
        "UNHEALTHY; tolerates no node failure",
        "DOWN",
        "NONE",
        "LOST",
        "n2(12 behind)",
        "n3(learner,no response)",
        "move, waits",
    ):
        assert text in result.stdout, text
    assert "problems:\n  node n3 does not respond" in result.stdout
    assert "soon:\n  node n1: a certificate expires" in result.stdout
    assert ExitCode.UNHEALTHY == run("status", "-o", "json", "--endpoint", admin.address).exit_code


def test_status_shows_maintenance_as_planned_and_still_ends_with_five(run: Run, admin: FakeAdmin) -> None:
    """A script that waits for exit code 0 before it stops the next node keeps waiting."""
    (cluster,) = admin.clusters
    cluster.healthy, cluster.maintenance, cluster.failure_tolerance = False, True, 0
    cluster.findings.add(severity="problem", planned=True, text="node n3 was shut down")
    cluster.nodes[2].alive, cluster.nodes[2].maintenance = False, "stopped"
    result = run("status", "--endpoint", admin.address)
    assert ExitCode.UNHEALTHY == result.exit_code
    assert "MAINTENANCE; tolerates no node failure\n\nplanned:\n  node n3 was shut down" in result.stdout
    assert "n3    stopped" in result.stdout
    assert not any(word in result.stdout for word in ("UNHEALTHY", "DOWN", "problems:"))


def test_status_shows_the_progress_of_jobs_and_snapshots(run: Run, admin: FakeAdmin) -> None:
    """A figure that is unknown is a dash in the tables, and null in JSON."""
    (cluster,) = admin.clusters
    cluster.jobs.add(id=7, state="running", what="decommission n3", done=1, total=4, percent=35, seconds_left=720)
    cluster.jobs.add(id=8, state="queued", what="drain n1", total=1)
    node = cluster.nodes[1].node
    cluster.snapshots.add(shard=1, node=node, received_bytes=1 << 30, total_bytes=4 << 30, seconds_left=45)
    lines = [" ".join(line.split()) for line in run("status", "--endpoint", admin.address).stdout.splitlines()]
    assert {"7 running 1/4 35% 12m decommission n3", "8 queued 0/1 - - drain n1"} <= set(lines)
    assert "shard 1 n2 1GiB 4GiB 25% 45s" in lines
    jobs = json.loads(run("status", "-o", "json", "--endpoint", admin.address).stdout)["jobs"]
    assert [(35, 720), (None, None)] == [(job["percent"], job["seconds_left"]) for job in jobs]


def test_status_in_json_has_a_schema_and_no_number_that_jq_would_round(run: Run, admin: FakeAdmin) -> None:
    """The JSON status names its schema, and gives ids, terms, indexes and counts as strings."""
    document = json.loads(run("status", "-o", "json", "--endpoint", admin.address).stdout)
    assert ("raftcache.status/v1", str(CLUSTER), True) == (document["schema"], document["cluster"], document["healthy"])
    shard = document["shards"][0]
    assert ([[0, 16384]], "12", "n1", str(A)) == (
        shard["ranges"],
        shard["keys"],
        shard["leader_name"],
        shard["leader_node"],
    )

    def numbers(value: object) -> list[int]:
        if isinstance(value, dict):
            return [number for each in value.values() for number in numbers(each)]
        if isinstance(value, list):
            return [number for each in value for number in numbers(each)]
        return [value] if isinstance(value, int) else []

    assert max(numbers(document)) < 2**32


def test_a_large_cluster_shows_the_shards_that_need_attention(run: Run, admin: FakeAdmin) -> None:
    """The status of a large cluster lists only the shards that need attention; `shard list` has all."""
    (cluster,) = admin.clusters
    for number in range(2, 100):
        cluster.shards.add().CopyFrom(cluster.shards[1])
        cluster.shards[number].shard = number
    cluster.shards[77].leader = 0
    lines = run("status", "--endpoint", admin.address).stdout.splitlines()
    assert ["77"] == [line.split()[0] for line in lines if "0-16383" in line]
    assert any(line.startswith("98 more shards") for line in lines)
    listed = run("shard", "list", "--endpoint", admin.address).stdout.splitlines()
    assert 100 == len(listed)


def test_what_many_shards_have_in_common_is_said_once(run: Run, admin: FakeAdmin) -> None:
    """A problem that many shards share is printed once, while the JSON lists it for each shard."""
    problems = [*(f"shard {shard} refuses writes: the disk is full on n1" for shard in range(1024)), "node n1: no room"]
    admin.clusters[0].problems.extend(problems)
    admin.clusters[0].findings.extend(admin_pb2.Finding(severity="problem", text=text) for text in problems)
    said = run("status", "--endpoints", admin.address).stdout
    assert said.partition("\n\n")[2].startswith(
        "problems:\n  shard 0 refuses writes: the disk is full on n1 (and 1,023 more shards)\n  node n1: no room\n"
    )
    assert problems == json.loads(run("status", "-o", "json", "--endpoints", admin.address).stdout)["problems"]


def test_the_next_endpoint_is_tried_if_one_does_not_respond(run: Run, admin: FakeAdmin) -> None:
    """One working endpoint is enough."""
    assert ExitCode.OK == run("status", "--endpoints", f"{DEAD},{admin.address}").exit_code


def test_if_no_node_responds_each_is_named_with_its_reason(run: Run) -> None:
    """If no endpoint responds, the error lists each with its own reason."""
    addresses = (DEAD, "127.0.0.1:8")
    result = run("status", "--endpoints", ",".join(addresses))
    assert ExitCode.UNAVAILABLE == result.exit_code
    assert all(f"cannot connect: {address}: " in result.stderr for address in addresses)


def test_a_change_goes_to_the_cluster_whose_status_was_read(run: Run, admin: FakeAdmin) -> None:
    """A change carries the cluster id from the status, so that a node of another cluster refuses it."""
    run("node", "remove", "n3", "--endpoint", admin.address)
    assert ["", str(CLUSTER)] == admin.meant


def test_status_watched_sees_a_cluster_come_back(run: Run, admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch) -> None:
    """A watched status continues through failures until Ctrl-C."""
    admin.cluster_error = NotInCluster("this node does not belong to a cluster yet")
    naps = []

    def nap(seconds: float) -> None:
        naps.append(seconds)
        admin.cluster_error = None
        if len(naps) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("raftcache.cli.cluster.status.sleep", nap)
    result = run("status", "--watch", "--interval", "7s", "--endpoint", admin.address)
    assert ([7.0, 7.0], ExitCode.INTERRUPTED) == (naps, result.exit_code)
    assert "does not belong to a cluster yet" in result.stderr
    assert "healthy" in result.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "code"),
    [
        (PreconditionFailed("the quorum would be at risk"), ExitCode.PRECONDITION),
        (InvalidRequest("there is no such thing"), ExitCode.USAGE),
        (PermissionDenied("not you"), ExitCode.PERMISSION),
        (Unauthenticated("who are you"), ExitCode.PERMISSION),
        (Overloaded("later"), ExitCode.UNAVAILABLE),
        (Unavailable("no leader"), ExitCode.UNAVAILABLE),
        (Corruption("damaged"), ExitCode.UNKNOWN),
        (RaftCacheError("of a newer release"), ExitCode.UNKNOWN),
    ],
    ids=lambda value: value.reason if isinstance(value, RaftCacheError) else None,
)
def test_a_refusal_becomes_an_exit_code_and_the_nodes_message(
    error: RaftCacheError, code: ExitCode, run: Run, admin: FakeAdmin
) -> None:
    """A refused change prints the node's message, and a change with an unknown outcome is never called a failure."""
    admin.error = error
    result = run("shard", "transfer-leader", "1", "--endpoint", admin.address)
    assert (code, "") == (result.exit_code, result.stdout)
    assert error.message in result.stderr


@pytest.mark.slow
def test_a_change_that_times_out_has_an_unknown_outcome(run: Run, admin: FakeAdmin) -> None:
    """A change that times out is reported with an unknown outcome, since it may still be running."""
    admin.held = threading.Event()
    result = run("shard", "transfer-leader", "1", "--endpoint", admin.address, "--timeout", "500ms")
    admin.held.set()
    assert ExitCode.UNKNOWN == result.exit_code
    assert "may be in progress" in result.stderr


def test_nodes_are_named_by_name_or_id(run: Run, admin: FakeAdmin) -> None:
    """A node's name and its id lead to the same request."""
    for node in ("n2", str(B)):
        assert ExitCode.OK == run("shard", "transfer-leader", "1", "--to", node, "--endpoint", admin.address).exit_code
    assert [admin_pb2.TransferLeaderRequest(shard=1, target_node=B)] * 2 == admin.changes


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (("shard", "transfer-leader", "1", "--to", "n9"), ExitCode.NOT_FOUND, "n1 ("),
        (("shard", "transfer-leader", "9"), ExitCode.NOT_FOUND, "raftcache shard list"),
        (("node", "remove", "n9"), ExitCode.NOT_FOUND, "n1 ("),
        (("shard", "replicas", "add", "1", "twin"), ExitCode.USAGE, "by its id"),
    ],
)
def test_an_unknown_name_is_refused_before_any_change(
    arguments: tuple[str, ...], code: ExitCode, words: str, run: Run, admin: FakeAdmin
) -> None:
    """An unknown or ambiguous name is refused with a list of what exists."""
    for node in (1, 2):
        admin.clusters[0].nodes.add(node=node, name="twin")
    result = run(*arguments, "--endpoint", admin.address)
    assert (code, []) == (result.exit_code, admin.changes)
    assert words in result.stderr


# --- init and nodes -----------------------------------------------------------------------------------------------


def test_init_asks_one_node_with_all_peers(run: Run, admin: FakeAdmin) -> None:
    """Peers may be separate arguments or one list, and the cluster id is printed once every shard has a leader."""
    peers = ["a:1", "b:1", "c:1"]
    for arguments in (("--peers", "a:1,b:1,c:1"), ("a:1", "b:1", "c:1")):
        admin.cluster_error = NotInCluster("this node does not belong to a cluster yet: run `raftcache init`")
        electing = small_cluster()
        electing.shards[0].leader = 0
        admin.clusters = [electing, electing, small_cluster()]
        result = run("init", "--endpoint", admin.address, "--shards", "4", *arguments)
        assert (ExitCode.OK, True) == (result.exit_code, str(CLUSTER) in result.stdout)
        assert 1 == len(admin.clusters), "it looked until all was well"
        assert "leader" not in result.stderr
    assert [admin_pb2.InitRequest(peer_addresses=peers, shards=4)] * 2 == admin.changes


def test_init_passes_the_replica_count_and_refuses_an_even_one(run: Run, admin: FakeAdmin) -> None:
    """An even count is refused with the reason before any node is asked."""
    admin.cluster_error = NotInCluster("this node does not belong to a cluster yet: run `raftcache init`")
    refused = run("init", "--endpoint", admin.address, "a:1", "--replicas", "4")
    assert (ExitCode.USAGE, True) == (refused.exit_code, "no more failures than 3" in refused.stderr)
    run("init", "--endpoint", admin.address, "a:1", "--replicas", "5")
    assert [admin_pb2.InitRequest(peer_addresses=["a:1"], replicas=5)] == admin.changes


def test_init_for_a_restore_says_whether_the_cluster_is_closed(run: Run, admin: FakeAdmin) -> None:
    """A cluster that exists already stays as it is."""
    command = ("init", "--for-restore", "--endpoint", admin.address, "127.0.0.1:7401")
    assert "is open to clients" in run(*command).stderr
    admin.cluster_error = NotInCluster("this node does not belong to a cluster yet")
    assert "rejects clients until" in run(*command).stdout
    assert [True] == [request.for_restore for request in admin.changes]


def test_init_counts_the_node_that_it_asked(run: Run, admin: FakeAdmin) -> None:
    """The node that receives `init` counts as a member although only the others were named."""
    admin.cluster_error = NotInCluster("this node does not belong to a cluster yet: run `raftcache init`")
    said = run("init", "--endpoint", admin.address, "--peers", "b:1,c:1", "--shards", "1").stdout
    assert f"created cluster {CLUSTER} of 3 nodes and 1 shard;" in said
    assert "will split its shards" not in said


def test_init_says_that_too_few_shards_will_be_split(run: Run, admin: FakeAdmin) -> None:
    """The note appears if the shards have fewer replicas than there are nodes."""
    admin.cluster_error = NotInCluster("this node does not belong to a cluster yet: run `raftcache init`")
    admin.clusters[0].nodes.add(node=99, name="n4", alive=True)
    assert "will split its shards" in run("init", "--endpoint", admin.address, "b:1", "--shards", "1").stdout


def test_init_leaves_the_shards_to_the_nodes_and_warns_of_one_host(run: Run, admin: FakeAdmin) -> None:
    """Without --shards the nodes pick the number."""
    admin.cluster_error = NotInCluster("this node does not belong to a cluster yet: run `raftcache init`")
    admin.clusters = [small_cluster()]
    for node in admin.clusters[0].nodes:
        node.host = "only"
    result = run("init", "--endpoint", admin.address, "--peers", "a:1")
    assert [admin_pb2.InitRequest(peer_addresses=["a:1"])] == admin.changes
    assert "will split its shards" not in result.stdout
    assert "these nodes share 1 host," in result.stderr


@pytest.mark.slow
def test_init_says_where_a_shard_stays_without_a_leader(run: Run, admin: FakeAdmin) -> None:
    """The cluster is created all the same. The command polls for at most half of the remaining timeout."""
    admin.cluster_error = NotInCluster("this node does not belong to a cluster yet: run `raftcache init`")
    electing = small_cluster()
    electing.shards[0].leader = 0
    admin.clusters = [electing]
    result = run("init", "--endpoint", admin.address, "--peers", "a:1", "--timeout", "4s")
    assert (ExitCode.OK, True) == (result.exit_code, str(CLUSTER) in result.stdout)
    assert "not every shard has a leader yet" in result.stderr


def test_init_accepts_the_shard_counts_that_the_metadata_accepts(run: Run, admin: FakeAdmin) -> None:
    """A shard count that the nodes would refuse is refused locally, with the allowed range."""
    admin.cluster_error = NotInCluster("this node does not belong to a cluster yet: run `raftcache init`")
    refused = run("init", "--endpoint", admin.address, "--peers", "a:1", "--shards", str(SHARDS_MAX + 1))
    assert ExitCode.USAGE == refused.exit_code
    assert f"{SHARDS_MAX + 1} is not in the range 1<=x<={SHARDS_MAX}" in refused.stderr
    assert [] == admin.changes
    assert (
        ExitCode.OK == run("init", "--endpoint", admin.address, "--peers", "a:1", "--shards", str(SHARDS_MAX)).exit_code
    )
    member = NodeMetadata(NodeId(A), "a", "a:1", "", "")
    assert SHARDS_MAX + 1 == len(initial_metadata(ClusterId(CLUSTER), [member], SHARDS_MAX).shards), "and the catalog"


def test_init_retries_after_a_lost_response(run: Run, admin: FakeAdmin) -> None:
    """After a lost response `init` retries, with three attempts in all."""
    admin.cluster_error = NotInCluster("this node does not belong to a cluster yet: run `raftcache init`")
    admin.error = OutcomeUnknown("a node was silent")
    result = run("init", "--endpoint", admin.address, "a:1")
    assert (ExitCode.UNKNOWN, 2) == (result.exit_code, result.stderr.count("continuing"))


def test_init_goes_on_where_only_a_part_of_a_host_has_joined(run: Run, admin: FakeAdmin) -> None:
    """A member responds at the host's address although the earlier init has not finished."""
    admin.clusters = [cluster := small_cluster()]
    cluster.nodes[0].host = cluster.nodes[1].host = "h1"
    cluster.nodes[0].alive = False
    arguments = ("init", "--endpoint", admin.address, cluster.nodes[0].peer_address)
    assert "created cluster" in run(*arguments).stdout
    admin.error = PreconditionFailed("the node belongs to a cluster already")
    assert "nothing was changed" in run(*arguments).stdout


def test_init_of_a_cluster_that_is_there_changes_nothing(run: Run, admin: FakeAdmin) -> None:
    """Repeating `init` with the same nodes succeeds, and with other nodes it is refused with the command to use."""
    peers = ",".join(node.peer_address for node in small_cluster().nodes)
    result = run("init", "--endpoint", admin.address, "--peers", peers, "-o", "json")
    assert {"schema": "raftcache.init/v1", "cluster": str(CLUSTER), "made": False} == json.loads(result.stdout)
    result = run("init", "--endpoint", admin.address, "--peers", peers, "--shards", "5")
    assert (ExitCode.OK, "the cluster has 1 shard, not 5; `raftcache shard split` adds shards\n") == (
        result.exit_code,
        result.stderr,
    )
    result = run("init", "--endpoint", admin.address, "--peers", f"{peers},x:1")
    assert ExitCode.PRECONDITION == result.exit_code
    assert "raftcache node join" in result.stderr
    assert [] == admin.changes


def test_join_prints_what_the_cluster_did(run: Run, admin: FakeAdmin) -> None:
    """A member's address, typed by mistake, must not look as if the cluster had grown."""
    assert "is already a member\n" == run("node", "join", "127.0.0.1:7431", "--endpoint", admin.address).stdout


def test_nodes_are_listed_joined_and_removed(run: Run, admin: FakeAdmin) -> None:
    """The `node` commands list, join and remove nodes, and print ids as strings in JSON."""
    listed = json.loads(run("node", "list", "-o", "json", "--endpoint", admin.address).stdout)["nodes"]
    assert [str(A), str(B), str(C)] == [node["node"] for node in listed]
    joined = run("node", "join", "127.0.0.1:7431", "-o", "json", "--endpoint", admin.address)
    assert str(C) == json.loads(joined.stdout)["node"]
    assert "was removed" in run("node", "remove", "n3", "--dry-run", "--endpoint", admin.address).stdout
    assert [
        admin_pb2.JoinNodeRequest(peer_address="127.0.0.1:7431"),
        admin_pb2.RemoveNodeRequest(node=C, dry_run=True),
    ] == admin.changes


# --- Replicas -----------------------------------------------------------------------------------------------------


def test_a_key_is_located_with_its_replicas(run: Run, admin: FakeAdmin) -> None:
    """Locating a key, also a binary one, shows the nodes that hold it."""
    result = run("shard", "locate", "--key-b64", "AP8=", "-o", "json", "--endpoint", admin.address)
    document = json.loads(result.stdout)
    assert ({"b64": "AP8="}, 2780, 1, "n1", ["n1", "n2", "n3"]) == (
        document["key"],
        document["slot"],
        document["shard"],
        document["leader_name"],
        document["replica_names"],
    )
    assert [admin_pb2.LocateKeyRequest(key=b"\x00\xff")] == admin.changes


@pytest.mark.parametrize(
    ("action", "nodes", "request_"),
    [
        ("add", ("n3",), {"node": C}),
        ("remove", ("n3",), {"node": C}),
        ("promote", ("n3",), {"node": C}),
        ("move", ("n3", "n2"), {"node": C, "target_node": B}),
    ],
)
def test_each_change_of_a_replica_is_asked_for_as_named(
    action: str, nodes: tuple[str, ...], request_: dict[str, int], run: Run, admin: FakeAdmin
) -> None:
    """Each replica command sends its own action, and a dry run is sent as a dry run."""
    result = run("shard", "replicas", action, "1", *nodes, "--dry-run", "--wait", "--endpoint", admin.address)
    assert (ExitCode.OK, "will change\n") == (result.exit_code, result.stdout)
    number = admin_pb2.ReplicaAction.Value(f"REPLICA_ACTION_{action.upper()}")
    assert [admin_pb2.ChangeReplicasRequest(shard=1, action=number, dry_run=True, **request_)] == admin.changes


def test_a_call_that_the_node_lacks_points_to_its_release(run: Run, admin: FakeAdmin) -> None:
    """A call that an older node does not implement fails with a hint at that node's release."""
    assert "release may be too old" in run("jobs", "list", "--endpoint", admin.address).stderr


def test_the_example_of_a_peer_address_has_the_peer_port(run: Run) -> None:
    """The hint's example address has the peer port, not the client port."""
    assert '"127.0.0.1:7401"' in run("node", "join", "n4", "--endpoint", DEAD).stderr


def test_status_shows_a_notice_of_many_nodes_once(run: Run, admin: FakeAdmin) -> None:
    """Equal disks fill up together. Notices that differ in more than their amounts stay apart."""
    (cluster,) = admin.clusters
    for day, node in enumerate(cluster.nodes, 1):
        subject = f"node {node.name} ({node.node})"
        for code, text in (("disk_short", f"1,00{day} MiB are free"), ("certificate_expires", f"ends in {day} days")):
            cluster.findings.add(severity="notice", code=code, node=node.node, text=f"{subject}: {text}")
    shown = run("status", "--endpoints", admin.address).stdout
    assert "1,001 MiB are free (likewise n2, n3)" in shown
    assert (1, 3) == (shown.count("are free"), shown.count("ends in"))
