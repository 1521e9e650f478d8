"""The baseline of the commands' JSON: the names and types of the fields that they print for a real cluster."""

import json
import os
from contextlib import chdir, closing
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from raftcache.cli.main import main
from raftcache.v1 import kv_pb2, lease_pb2
from tests.compatibility import baselines
from tests.compatibility.baselines import Baseline
from tests.framework.cli.shell import Shell
from tests.framework.migration.follower import following
from tests.framework.migration.sources import running_source
from tests.framework.processes.cluster import Cluster
from tests.framework.sources import TOP

SCRIPT = """
init --peers {first} --shards 1 --replicas 1
backup restore old-backup
cluster set split off
cluster set balance off
cluster show
put k v --ttl 1h
put k v --if-absent
put k w --append
get k
get absent
ttl k
ttl k --set 2h
incr n
scan
scan --count
scan --random
watch k --events 0
txn txn.json
watch k --position {position} --previous --events 1
del n
del --prefix x --yes
lease grant leased --ttl 1h
put leased v --lease {lease}
lease keep-alive {lease} --once
lease show {lease}
lease revoke {lease}
lock held
import empty.jsonl
namespace create cache --max-keys 10 --max-bytes 100MiB --evict lru --default-ttl 1h
namespace set cache --max-keys 20
namespace convert cache --pinned
namespace show cache
namespace list
namespace drop cache --yes
backup expect 1h
backup keygen key
backup save backups --key-file key
backup list backups --key-file key
backup verify backups --key-file key
backup restore backups --key-file key --namespace default --into copy
backup restore backups --key-file key --namespace default --yes
node join {second}
node remove n2 --dry-run
node decommission n2 --dry-run
node label n2 --rack r --dry-run
node label n2 --zone z --rack r --host h --yes --wait
shard locate k
shard split 1 --dry-run
shard replicas move 1 n1 n2 --dry-run
shard replicas add 1 n2 --yes --wait --job-id added
shard replicas promote 1 n2 --yes --wait
shard replicas remove 1 n2 --dry-run
shard transfer-leader 1 --to n2
node drain n2 --wait
node list
shard list
status
node undrain n2 --wait
cluster set jobs.moves-max 0
shard replicas add 0 n2 --yes --job-id open
status --timeout 2m
jobs list
jobs show open
jobs cancel open
jobs list --ended
jobs show added
events
doctor
cluster top --count 1
cluster restart --dry-run
cluster upgrade --dry-run
config check
config check --set no.such=1
config show --diff
certs ca --dir certs
certs node n1 --host localhost --dir certs
certs client ada --dir certs
auth role create team --read --namespace default --prefix p --channels c --scripts
auth role grant team --write --namespace default --prefix p
auth role show team
auth role list
auth user add ada --role admin --certificate ada --new-password-file password
auth user add bob --generate-password
auth user grant bob team
auth user password bob --generate-password
auth user revoke bob team
auth user unload bob --all
auth user delete bob
auth role revoke team --write --namespace default --prefix p
auth role delete team
auth enable --force
auth login --profile work --user ada --password-file password
auth whoami
auth status
auth token create --expires 1h --description text
auth token list
auth user show ada
auth user list
auth profile list
auth profile use work
auth disable
auth token revoke {tokens[0][id]}
auth logout
auth profile delete work
""".strip().splitlines()
"""The commands, in the order in which they run. `{name}` is a node's peer address, or a field that a command has printed."""

WITHOUT_BASELINE = {
    "debug": "its output may change",
    "dev logs": "it prints the nodes' logs",
    **dict.fromkeys(("dev kill", "dev pause", "dev resume", "dev restart"), "it prints what `dev start` prints"),
    "shell": "it prints what its commands print",
    "backup schedule": "it does not end, and prints what `backup save` prints",
    "node replace": "it needs a third node, and prints what the other jobs print",
}
"""The commands with `-o json` that the script leaves out, each with the reason."""

_MAPS = ("fields", "labels", "namespace_keys", "omitted")
"""The fields whose keys are data."""
_TYPES = {str: "string", bool: "boolean", int: "number", float: "number", list: "array", dict: "object"}
_FILES = {
    "password": "correct horse battery staple",
    "empty.jsonl": "",
    "txn.json": '{"then": [{"put": {"key": "k", "value": "1"}}, {"incr": {"key": "{k}n"}}, {"get": {"key": "k"}}]}',
}


def describe(scratch: Path) -> Baseline:
    """Runs the script against two new nodes, and returns the baseline of what it prints."""
    found: Baseline = {}
    with closing(Cluster(scratch, nodes=2)) as cluster, chdir(scratch):
        first, second = cluster.nodes
        second.start(wait=False)
        first.start()
        second.wait_ready()
        for name, text in _FILES.items():
            Path(name).touch(0o600)
            Path(name).write_text(text)
        Path("old-backup").symlink_to(TOP / "tests/integration/backup-0.3.0")
        found["serve"] = shape_of(json.loads(first.ready_file.read_text()))
        values = {"first": first.peer_address, "second": second.peer_address}
        environment = {
            **{name: None for name in os.environ if name.startswith("RAFTCACHE_")},
            "RAFTCACHE_ENDPOINTS": first.address,
            "RAFTCACHE_TIMEOUT": "120s",
            "XDG_CONFIG_HOME": str(scratch),
            "XDG_STATE_HOME": str(scratch),
        }
        for line in SCRIPT:
            if line == "scan --random":
                # The backup's only binary key would be printed in another shape.
                assert cluster.kv(first).Delete(kv_pb2.DeleteRequest(key=b"\x00\xff"), timeout=120).deleted
            if line == "lock held":
                request = lease_pb2.LockRequest(name=b"held", ttl_ms=3_600_000)
                cluster.kv(first).Lock(request, timeout=120)
            done = CliRunner().invoke(main, [*line.format(**values).split(), "-o", "json"], env=environment)
            assert done.stdout.startswith("{"), f"`{line}` printed no JSON: {done.output} {done.exception!r}"
            document = json.loads(done.stdout.splitlines()[0])
            values |= document
            found[line] = shape_of(document)
        found |= _describe_migration(first.address)
    return found | _describe_dev(Shell(scratch))


def _describe_migration(address: str) -> Baseline:
    """Follows a real Redis into the cluster at `address` and back, and then compares the two after a further write."""
    for database in ("redis-0", "redis-3"):  # The old backup has left these sharded, and a follower needs pinned ones.
        Shell(Path.cwd())("namespace", "drop", database, "--yes", "--endpoints", address, "--timeout", "120s")
    with running_source() as source:
        source.call("SET", "copied", "v")
        printed = {}
        for command in ("import", "export"):
            with following(source.url, address, "--yes", "-o", "json", command=command) as follower:
                follower.wait_for("in sync")
                follower.finish()
            (printed[f"{command} URL --follow"],) = [line for line in follower.lines if line.startswith("{")]
        source.call("SET", "missed", "v")
        source.call("CONFIG", "SET", "notify-keyspace-events", "Ex")
        for command, option in (("import", "--verify"), ("export", "--verify"), ("import", "--dry-run")):
            words = [command, source.url, option, "--endpoints", address, "-o", "json"]
            printed[f"{command} URL {option}"] = CliRunner().invoke(main, words).stdout
    return {line: shape_of(json.loads(text)) for line, text in printed.items()}


def _describe_dev(shell: Shell) -> Baseline:
    printed = {"dev": shell.start("json", "--nodes", "1", "--shards", "1", "--random-ports", "--ephemeral", "--redis")}
    try:
        for name in ("ps", "start"):
            printed[f"dev {name}"] = json.loads(shell("dev", name, "--tag", "json", "-o", "json"))
    finally:
        printed["dev stop"] = json.loads(shell("dev", "stop", "--tag", "json", "-o", "json"))
    return {line: shape_of(document) for line, document in printed.items()}


def shape_of(document: dict[str, Any]) -> dict[str, str]:
    """Returns the schema's name, and the type of each field by its path. That of a null or a missing item is "unknown"."""
    found = {"schema": document.get("schema", "")}

    def visit(value: Any, path: str) -> None:
        if found.get(path, "unknown") == "unknown":
            found[path] = _TYPES.get(type(value), "unknown")
        if isinstance(value, list):
            for item in value or [None]:
                visit(item, f"{path}[]")
        elif isinstance(value, dict) and path.rpartition(".")[2] not in _MAPS:
            for name, item in value.items():
                visit(item, f"{path}.{name}")

    for name, value in document.items():
        visit(value, name)
    return found


def breaks(recorded: Baseline, current: Baseline) -> list[str]:
    """Like `baselines.breaks`. An unknown type fits any other, because some values depend on timing."""
    completed = {line: dict(shape) for line, shape in current.items()}
    for line in recorded.keys() & current.keys():
        unknown = [path for path, kind in current[line].items() if kind == "unknown"]
        for path, kind in recorded[line].items():
            is_hidden = any(path == each or path.startswith((f"{each}.", f"{each}[")) for each in unknown)
            if is_hidden or (kind == "unknown" and path in current[line]):
                completed[line][path] = kind
    return baselines.breaks(recorded, completed)
