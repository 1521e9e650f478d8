"""The operator's commands on a real node with access control: they work with the least role, and show no secret."""

import json
import re
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from zipfile import ZipFile

import pytest

from raftcache.admin.v1 import auth_pb2
from raftcache.toolkit.exits import ExitCode
from tests.framework.processes.closed_cluster import ClosedCluster, password_of

pytestmark = pytest.mark.slow

USERS = {"nightly": "backup", "app": "readwrite", "watcher": "monitor", "ops": "operator"}
Closed = tuple[ClosedCluster, dict[str, str]]


@pytest.fixture(scope="module")
def closed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Closed]:
    """One node that logs and traces everything and has a password in its environment, and a token of each user."""
    settings: dict[str, object] = {"log.level": "debug", "raft.tick_ms": 20, "storage.segment_bytes": "8MiB"}
    settings |= {"telemetry.tracing": "console", "telemetry.trace_sample_ratio": 1}
    with closing(ClosedCluster(tmp_path_factory.mktemp("closed"), nodes=1, shards=1, settings=settings)) as cluster:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAFTCACHE_PASSWORD", password_of("the environment"))
            cluster.start_closed("root")
        yield cluster, {name: cluster.add_user(name, role) for name, role in USERS.items()}


def test_a_backup_needs_only_its_role_and_brings_a_deleted_user_back(closed: Closed, tmp_path: Path) -> None:
    """The role `backup` saves and cannot restore, `operator` cannot save, and the administrator stays signed in."""
    cluster, tokens = closed
    cluster.run("put", "k", "saved", token=tokens["app"])
    cluster.run("backup", "save", tmp_path, "refused", token=tokens["ops"], code=ExitCode.PERMISSION)
    assert not (tmp_path / "refused").exists()
    assert "access control on, 5 users" in cluster.run("backup", "save", tmp_path, "one", token=tokens["nightly"])
    cluster.run("del", "k", token=tokens["app"])
    cluster.auth().DeleteUser(auth_pb2.DeleteUserRequest(name="app"))

    refused = cluster.run("backup", "restore", tmp_path, "one", token=tokens["nightly"], code=ExitCode.PERMISSION)
    assert "needs the role admin" in refused
    restored = cluster.run("backup", "restore", tmp_path, "one", user="root")
    assert re.search("revoke again .* access control is on", restored, re.DOTALL)
    assert "saved" == cluster.run("get", "k", token=tokens["app"]).strip()
    cluster.run("get", "k", code=ExitCode.PERMISSION)


def test_the_other_commands_work_with_the_least_role(closed: Closed) -> None:
    """None of them makes a call that its purpose does not need."""
    cluster, tokens = closed
    cluster.run("import", token=tokens["app"], stdin='{"key": "imported", "value": "1"}')
    assert "imported" in cluster.run("export", token=tokens["app"])
    assert "imported" in cluster.run("shell", token=tokens["app"], stdin="scan imp\n")
    cluster.run("debug", "bench", "--duration", "50ms", "--clients", 1, "--keys", 10, token=tokens["app"])
    cluster.run("cluster", "upgrade", "--dry-run", token=tokens["ops"])
    node_token = (cluster.nodes[0].data / "admin.token").read_text().strip()
    assert "role operator" in cluster.run("cluster", "restart", token=node_token, code=ExitCode.USAGE)
    assert re.search(r"access +ok +on; 5 users", cluster.run("doctor", token=tokens["watcher"]))


def test_no_tool_and_no_log_shows_a_secret(closed: Closed, tmp_path: Path) -> None:
    """No password, token or hash is in what the tools print, in a support bundle, or in a node's log and traces."""
    cluster, tokens = closed
    (node,) = cluster.nodes
    cluster.run("put", "traced", "v", user="app")
    cluster.run("get", "k", user="nobody", code=ExitCode.PERMISSION)
    cluster.run("get", "k", token=tokens["app"] + "0", code=ExitCode.PERMISSION)
    cluster.run("debug", "bundle", tmp_path / "bundle.zip", user="root")
    with ZipFile(tmp_path / "bundle.zip") as bundle:
        shown = {name: bundle.read(name).decode() for name in bundle.namelist()}
    assert {} == json.loads(shown["manifest.json"])["missing"]
    assert [] == [name for name, text in shown.items() if "nightly" in text and not name.startswith("events")]

    def show(*commands: str) -> None:
        shown.update({command: cluster.run(*command.split(), user="root") for command in commands})

    show("doctor -o json", "events -o json", "status -o json", "config show", f"backup save {tmp_path}/b -o json")
    show(f"backup list {tmp_path}/b -o json", f"backup verify {tmp_path}/b")
    node.kill()  # The offline tools need that, so this test is the last of its file.
    show(f"debug verify {node.data}", f"debug log {node.data} --values", f"debug log {node.data} --values -o json")
    show(f"debug recover {node.data} --dry-run -o json")
    for path in (node.log, *node.data.glob("*.log*")):
        shown[path.name] = path.read_text()

    (saved,) = tmp_path.glob("b/*/auth-*.json")
    table = json.loads(saved.read_text())
    hashes = [each.rpartition("$")[2] for user in table["users"].values() for each in user["password_hashes"]]
    hashes += [token["digest"] for token in table["tokens"].values()]
    assert 9 == len(hashes)
    secrets = [
        token.rpartition("_")[2] for token in (*tokens.values(), (node.data / "admin.token").read_text().strip())
    ]
    secrets += [b64encode(f"{user}:{password_of(user)}".encode()).decode() for user in ("root", "app", "nobody")]
    secrets += ["password-of-", "$argon2", *hashes]
    assert "trace_id" in shown[node.log.name]
    assert [] == [(name, secret) for name, text in shown.items() for secret in secrets if secret in text]
