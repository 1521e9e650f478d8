"""`raftcache auth login` and the Python clients against a real node with access control on."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcache import AsyncClient, Client, PermissionDenied, Unauthenticated, cached, ops
from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.client.model.credentials import Credentials
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.profiles import load_profiles, profiles_path
from raftcache.toolkit.target import Target
from tests.framework.cli.shell import Run
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Node, running

pytestmark = pytest.mark.slow

PASSWORD = "ada's p@ss/word"
ADA = {"RAFTCACHE_USER": "ada", "RAFTCACHE_PASSWORD": PASSWORD}


def administer(node: Node, method: str, **fields: Any) -> Any:
    """Calls an admin method with the node's own token, and returns the response."""
    credentials = Credentials(token=(node.data / "admin.token").read_text())
    with AdminClient(Target((node.address,), "the test", TIMEOUT_SECONDS, credentials=credentials)) as admin:
        return admin.call_with_retries((vars(admin_pb2) | vars(auth_pb2))[f"{method}Request"](**fields))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """The only node of a cluster in which the user ada may read and write the keys that begin with `m:`."""
    with running(tmp_path_factory.mktemp("login"), nodes=1, shards=2) as cluster:
        (only,) = cluster.nodes
        grants = [{"access": access, "namespace": "default", "prefix": b"m:"} for access in ("read", "write")]
        administer(only, "CreateRole", name="m", rights={"keys": grants})
        administer(only, "AddUser", name="ada", roles=["m"], password=PASSWORD.encode())
        administer(only, "AddUser", name="root", roles=["admin"], password=b"root's password")
        administer(only, "EnableAuth", force=True)
        yield only


def new_token(node: Node) -> tuple[bytes, Callable[[], object]]:
    """Returns a new token of ada, and a function that revokes it."""
    made = administer(node, "CreateToken", user="ada")
    return made.secret, lambda: administer(node, "RevokeToken", id=made.token.id)


def test_login_saves_a_token_that_logout_revokes(node: Node, run: Run) -> None:
    """A wrong password saves nothing, the right one is never stored, and each replaced token is void."""
    assert ExitCode.PERMISSION == run("get", "m:k", "--endpoints", node.address).exit_code
    wrong = run("auth", "login", "--endpoints", node.address, env=ADA | {"RAFTCACHE_PASSWORD": "wrong"})
    assert (ExitCode.PERMISSION, False) == (wrong.exit_code, profiles_path().exists())
    assert 0 == run("auth", "login", "--endpoints", node.address, env=ADA).exit_code
    first = load_profiles().by_name["default"]
    assert "p@ss" not in profiles_path().read_text()
    assert 0 == run("put", "m:k", "v").exit_code
    denied = run("put", "other", "v")
    assert (ExitCode.PERMISSION, True) == (denied.exit_code, "user ada may not write" in denied.output)
    assert 0 == run("auth", "login", env={"RAFTCACHE_PASSWORD": PASSWORD}).exit_code
    second = load_profiles().by_name["default"]
    assert 0 == run("auth", "logout").exit_code
    assert ExitCode.PERMISSION == run("get", "m:k").exit_code
    for profile in (first, second):
        assert ExitCode.PERMISSION == run("get", "m:k", env={"RAFTCACHE_TOKEN": profile.token}).exit_code


def test_login_keeps_a_given_token_but_not_the_nodes_own(node: Node, run: Run) -> None:
    """A token that the user supplies outlives the logout, and the node's own token is refused with advice."""
    own = run("auth", "login", "--endpoints", node.address, "--token-file", str(node.data / "admin.token"))
    assert (ExitCode.USAGE, False) == (own.exit_code, profiles_path().exists())
    environ = {"RAFTCACHE_TOKEN": new_token(node)[0].decode()}
    assert "ci: ada at" in run("auth", "login", "--endpoints", node.address, "--profile", "ci", env=environ).output
    assert [0, 0, 0] == [each.exit_code for each in (run("scan"), run("auth", "logout"), run("scan", env=environ))]


def test_a_program_under_a_lock_inherits_no_credentials(node: Node, run: Run, tmp_path: Path) -> None:
    """Neither the variables nor the URL pass a secret on, unless that is asked for."""
    token, seen = new_token(node)[0].decode(), tmp_path / "seen"
    environ = {"RAFTCACHE_ENDPOINTS": f"raftcache://{token}@{node.address}", "RAFTCACHE_TOKEN": token}
    program = [sys.executable, "-S", "-c", f"import os; open({str(seen)!r}, 'w').write(str(os.environ))"]
    for options, expected in (([], 0), (["--pass-credentials"], 2)):
        assert 0 == run("lock", "m:lock", *options, "--", *program, env=environ).exit_code
        assert (expected, True) == (seen.read_text().count(token), node.address in seen.read_text())


def test_a_user_with_one_prefix_can_use_the_whole_client(node: Node) -> None:
    """Cached functions with tags, locks, scans and range deletes stay within the prefix."""
    url, computed = f"raftcache://ada:ada's%20p%40ss%2Fword@{node.address}?cache_prefix=m:c:", []
    with Client(url, timeout=TIMEOUT_SECONDS) as rc:
        function = cached(rc, ttl=60, key="f", tags=["t"], fail_open=False)(lambda: computed.append(1) or len(computed))
        assert [1, 1, None, 2] == [function(), function(), rc.invalidate_tag("t"), function()]
        with rc.lock("m:lock") as lock:
            rc.put("m:c:guarded", b"v", guard=lock.guard)
        assert 3 == len(list(rc.scan(prefix="m:c:"))) == rc.delete_range(prefix="m:c:")
        with pytest.raises(PermissionDenied):
            rc.get("other")


def test_a_revocation_ends_what_a_client_has_open(node: Node) -> None:
    """A watch and a pipeline work with a token, and then raise its revocation, and a lease is lost."""
    token, revoke = new_token(node)
    with (
        Client(node.address, token=token, timeout=TIMEOUT_SECONDS) as rc,
        rc.watch("m:w") as watch,
        rc.pipeline() as pipeline,
        rc.lease("m:w", ttl=2) as lease,
    ):
        pipeline.put("m:w", b"1").result()
        assert b"1" == next(watch).value
        revoke()
        with pytest.raises(Unauthenticated):
            next(watch)
        with pytest.raises(Unauthenticated):
            pipeline.get("m:w").result()
        assert lease.lost.wait(TIMEOUT_SECONDS)


async def test_a_token_is_rotated_under_an_open_watch(node: Node) -> None:
    """An asyncio client whose function returns the next token sees no error when the old one is revoked."""
    token, revoke = new_token(node)
    async with (
        AsyncClient(node.address, token=lambda: token, timeout=TIMEOUT_SECONDS) as rc,
        rc.watch("m:r") as watch,
    ):
        await rc.put("m:r", b"1")
        token = new_token(node)[0]
        revoke()
        await rc.put("m:r", b"2")
        async with rc.pipeline() as pipeline:
            await (await pipeline.put("m:r", b"3"))
        assert [b"1", b"2", b"3"] == [(await anext(watch)).value for _ in range(3)]


def test_a_client_that_becomes_another_user_opens_new_sessions(node: Node) -> None:
    """The sessions of the first user are of no use to the second, and the write succeeds all the same."""
    token, revoke = new_token(node)
    with Client(node.address, token=lambda: token, timeout=TIMEOUT_SECONDS) as rc:
        first = rc.incr("m:n")
        token = administer(node, "CreateToken", user="root").secret
        revoke()
        assert first + 1 == rc.incr("m:n")


def test_deleting_all_keys_needs_its_right_and_leaves_a_lasting_event(node: Node, run: Run) -> None:
    """So does a drop. Refused and repeated commands leave none, and the events outlive a restart."""
    root = {"RAFTCACHE_ENDPOINTS": node.address, "RAFTCACHE_USER": "root", "RAFTCACHE_PASSWORD": "root's password"}
    for environ, line, expected in [
        (root, "namespace create shop", 0),
        (root, "auth role grant m --read --write --namespace shop", 0),
        (ADA, "put k v --namespace shop", 0),
        (ADA, "del --prefix j --yes --namespace shop", 0),
        (ADA, "del --all --yes --namespace shop", ExitCode.PERMISSION),
        (root, "auth role grant m --flush --namespace shop", 0),
        (ADA, "del --all --yes --namespace shop", 0),
        (root, "namespace drop shop --yes", 0),
        (root, "namespace drop shop --yes", 0),
    ]:
        result = run(*line.split(), env=root | environ)
        assert expected == result.exit_code, result.output
    node.stop()
    node.start()
    shown = run("events", "--event", "namespace_flushed", "--event", "namespace_dropped", env=root).output
    flushed, dropped = [line for line in shown.splitlines() if "restore_before=" in line]
    assert {"namespace_flushed", "namespace=shop", "user=ada"} <= set(flushed.split())
    assert {"namespace_dropped", "namespace=shop", "user=root"} <= set(dropped.split())


def test_a_restore_and_a_conversion_need_the_role_admin(node: Node, run: Run, tmp_path: Path) -> None:
    """The administrator of the namespace is refused, but can use what they leave, even with the longest name. The drops
    of what is left offer no time to restore from.
    """
    root = {"RAFTCACHE_ENDPOINTS": node.address, "RAFTCACHE_USER": "root", "RAFTCACHE_PASSWORD": "root's password"}
    name = "n" * 64
    for environ, line in [
        (root, f"auth role grant m --admin --namespace {name}"),
        (ADA, f"namespace create {name}"),
        (ADA, f"put k v --namespace {name}"),
        (root, f"backup save {tmp_path}/backups"),
        (ADA, f"del k --namespace {name}"),
        (root, f"backup restore {tmp_path}/backups --namespace {name} --yes"),
        (root, f"namespace convert {name} --pinned"),
        (ADA, f"get k --namespace {name}.old"),
        (ADA, f"namespace drop {name}.old --yes"),
    ]:
        result = run(*line.split(), env=root | environ)
        assert 0 == result.exit_code, result.output
    for line in (f"backup restore {tmp_path}/backups --namespace {name} --yes", f"namespace convert {name} --sharded"):
        refused = run(*line.split(), env=root | ADA)
        assert (ExitCode.PERMISSION, True) == (refused.exit_code, "needs the role admin" in refused.stderr)
    shown = run("events", "--event", "namespace_dropped", "--search", name, env=root).stdout
    assert [False, False] == ["restore_before" in line for line in shown.splitlines()]
    assert "reserved" in run("namespace", "create", "mine.old", env=root).stderr


def test_a_writer_of_all_namespaces_cannot_change_a_temporary_one(node: Node) -> None:
    """The keys of such a user are not checked one by one."""
    name = "default.restoring-0123abcd"
    administer(node, "CreateNamespace", name=name)
    administer(node, "AddUser", name="writer", roles=["readwrite"], password=PASSWORD.encode())
    with Client(node.address, user="writer", password=PASSWORD, namespace=name) as rc:
        with pytest.raises(PermissionDenied):
            rc.put("planted", b"v")
        results = rc.batch([ops.put(f"planted {number}", b"v") for number in range(50)], return_exceptions=True)
        assert {PermissionDenied} == set(map(type, results))


def test_an_operator_is_refused_before_a_restore_begins(node: Node, run: Run, tmp_path: Path) -> None:
    """It may create the temporary namespace, but could neither fill nor drop it."""
    root = {"RAFTCACHE_ENDPOINTS": node.address, "RAFTCACHE_USER": "root", "RAFTCACHE_PASSWORD": "root's password"}
    administer(node, "AddUser", name="otto", roles=["operator", "readwrite"], password=PASSWORD.encode())
    for line in ("namespace create stock", "put k v --namespace stock", f"backup save {tmp_path}/backups"):
        assert 0 == run(*line.split(), env=root).exit_code
    otto = root | ADA | {"RAFTCACHE_USER": "otto"}
    result = run("backup", "restore", f"{tmp_path}/backups", "--namespace", "stock", "--yes", env=otto)
    assert "stock.restoring" not in run("namespace", "list", env=root).stdout
    assert (ExitCode.PERMISSION, False) == (result.exit_code, "verifying" in result.stderr)
    assert "--user" in result.stderr
