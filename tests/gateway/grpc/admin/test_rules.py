"""Every admin method admits exactly the callers that it should, and every change is audited without its secrets."""

import asyncio
from typing import Any

import pytest

from raftcache.auth.hashing import new_token, token_id_of
from raftcache.auth.login import Login
from raftcache.auth.restore import decode_saved_table, merge_saved_table
from raftcache.auth.roles import Access, Privilege, Role
from raftcache.auth.table import AuthTable
from raftcache.catalog.changes.job_submit import submit_job
from raftcache.catalog.jobs import OPERATOR
from raftcache.catalog.restore import RESTORE_AWAITED
from raftcache.errors import (
    InvalidRequest,
    OutcomeUnknown,
    PermissionDenied,
    PreconditionFailed,
    RaftCacheError,
    Unauthenticated,
)
from raftcache.gateway.grpc.admin.rules import RULES
from raftcache.gateway.grpc.admin.service import CALLS_AT_ONCE_MAX, USER_CALLS_AT_ONCE_MAX, admin_methods
from raftcache.model.ids import CATALOG_SHARD
from raftcache.node.admin.model import SubmitResult
from raftcache.node.admin.peer_client import PeerClient
from tests.framework.auth import AuthBench, password_of, prefix_role
from tests.framework.gateway.memory_node import MemoryAdministration, MemoryNode
from tests.framework.nodes.auth_cluster import (
    ANONYMOUS,
    METHOD_BY_NAME,
    NODE_SECRET,
    AuthCluster,
    by_password,
    by_token,
    call_method,
)
from tests.framework.nodes.cluster import administer

USERS: dict[str, str | Role] = {
    **{name: name for name in ("admin", "operator", "monitor", "backup", "readwrite", "readonly")},
    "nothing": Role(),
    "scripts": Role(privileges=(Privilege.SCRIPTS,)),
    "only-operate": Role(privileges=(Privilege.OPERATE,)),
    "only-backup": Role(privileges=(Privilege.BACKUP,)),
    "reader": prefix_role(b"m:", Access.READ, namespace="shop"),
    "writer": prefix_role(b"", Access.WRITE, namespace="shop"),
    "shop-admin": prefix_role(b"", Access.ADMIN, namespace="shop"),
    "other-admin": prefix_role(b"", Access.ADMIN, namespace="other"),
}
"""A user for each kind of right, with its role."""

MONITORS = {"operator", "monitor", "backup"}
OPERATORS = {"operator", "only-operate"}
ADMITTED: dict[str, set[str]] = {
    name: admitted
    for names, admitted in (
        ("GetCluster ListEvents ExamineNode GetLoad ListJobs GetJob LocateKey GetAuthStatus", MONITORS),
        ("JoinNode ReplaceNode RemoveNode ChangeReplicas SplitShard ChangeNodes CancelJob TransferLeader", OPERATORS),
        ("RecordRollingRestart RaiseFeatureLevel ChangeSetting", OPERATORS),
        ("CreateNamespace ChangeNamespace", OPERATORS | {"shop-admin"}),
        ("DropNamespace", {"shop-admin"}),
        ("ListNamespaces", MONITORS | {"readwrite", "readonly", "reader", "writer", "shop-admin"}),
        ("ReportRestoreProgress", set()),
        ("CopyShard ReadCopy ReleaseCopy CopyAuthTable ReportBackup", {"backup", "only-backup"}),
        ("Init ReplaceNamespace BeginRestore LoadRecords FinishRestore EnableAuth DisableAuth", set()),
        ("AddUser ChangeUser DeleteUser ListUsers CreateRole ChangeRole DeleteRole ListRoles", set()),
        ("ChangePassword CreateToken DeleteLibraries", set()),
        ("ListTokens", {"nothing"}),
        ("WhoAmI RevokeToken RunRedisCommands ListChangedKeys", set(USERS)),
    )
    for name in names.split()
}
"""The users besides `admin` whom each method admits, if they sign in by token, and the request is about the namespace
`shop` or the user `nothing`.
"""
READ_ONLY = {name for name in METHOD_BY_NAME if name.startswith(("Get", "List", "Locate", "Examine", "Who", "Run"))}


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> AuthCluster:
    """One node with access control on."""
    cluster = AuthCluster(monkeypatch, 1)
    cluster.enable()
    return cluster


@pytest.fixture
def logins(cluster: AuthCluster) -> dict[str, Login]:
    """A login by token of each of `USERS`, whom it adds to the cluster."""
    bench = AuthBench()
    logins = {name: bench.add_user(name, role) for name, role in USERS.items()}
    cluster.set_table(bench.authorizer.table)
    return logins


def changes(cluster: AuthCluster) -> list[dict[str, str]]:
    """Returns the changes that were audited since the last call."""
    lines, cluster.audit[:] = [line for line in cluster.audit if line["event"] == "change"], []
    return lines


@pytest.mark.slow
def test_every_method_admits_exactly_its_callers(cluster: AuthCluster, logins: dict[str, Login]) -> None:
    """Each method is called with each kind of right; a refusal changes nothing, and an admitted change is audited."""
    assert set(METHOD_BY_NAME) == set(ADMITTED) == set(RULES)
    table = cluster.table
    strangers = {"anonymous": ANONYMOUS, "wrong": by_password("admin", b"guessed!"), "cut": by_token(NODE_SECRET[:-1])}
    callers = strangers | logins | {"(node admin)": by_token(NODE_SECRET)}
    for method, descriptor in METHOD_BY_NAME.items():
        fields: dict[str, Any] = {"name": "shop", "user": "nothing"}
        fields = {name: value for name, value in fields.items() if name in descriptor.input_type.fields_by_name}
        fields |= {"action": "PASSWORD_ACTION_REMOVE_OLD"} if method == "ChangePassword" else {}
        admitted = set()
        for user, login in callers.items():
            epoch, _ = cluster.nodes[1].engine.metadata.epoch, changes(cluster)
            try:
                cluster.call(method, login, **fields)
            except (Unauthenticated, PermissionDenied) as refusal:
                assert (user in strangers) == isinstance(refusal, Unauthenticated), (method, user)
                assert user in strangers or refusal.message.startswith(f"user {user} may not"), (method, user)
                assert epoch == cluster.nodes[1].engine.metadata.epoch, (method, user)
                continue
            except RaftCacheError:
                pass
            admitted.add(user)
            expected = [] if method in READ_ONLY else [(user, f"admin.{method}", login.address)]
            assert expected == [(line["user"], line["action"], line["address"]) for line in changes(cluster)]
            if cluster.table != table:
                cluster.set_table(table)
        assert ADMITTED[method] | {"admin", "(node admin)"} == admitted, method


async def test_right_is_checked_again_after_waiting_in_the_queue() -> None:
    """A call that waits behind others while its user loses the role does not run."""
    bench, administration, release = AuthBench(), MemoryAdministration(), asyncio.Event()
    login, started = bench.add_user("olga", "operator"), []

    async def change_setting(name: str, value: str, origin: object) -> SubmitResult:
        started.append(name)
        await release.wait()
        return SubmitResult("set")

    administration.change_setting = change_setting  # type: ignore[method-assign]
    methods = admin_methods(administration, MemoryNode().gateway(auth=bench))
    calls = [asyncio.ensure_future(call_method(methods, "ChangeSetting", login)) for _ in range(CALLS_AT_ONCE_MAX + 1)]
    while len(started) < CALLS_AT_ONCE_MAX:  # noqa: ASYNC110 - the calls need a few iterations
        await asyncio.sleep(0)
    bench.set_roles("olga", "monitor")
    calls[0].cancel()
    release.set()
    with pytest.raises(PermissionDenied):
        await calls[-1]
    await asyncio.wait(calls)
    results = [line.partition('"result":"')[2].partition('"')[0] for line in bench.audit_lines if '"change"' in line]
    assert [OutcomeUnknown.reason] + ["ok"] * (CALLS_AT_ONCE_MAX - 1) == results, "the cancelled call is audited too"


async def test_one_user_cannot_take_all_places_for_redis_commands() -> None:
    """Another user's call starts while the first user's surplus calls wait, and these run afterwards."""
    bench, release, started = AuthBench(), asyncio.Event(), []

    async def run(login: Login, namespace: str, commands: list[list[bytes] | bytes], writer: str) -> list[bytes]:
        started.append(namespace)
        await release.wait()
        return []

    methods = admin_methods(MemoryAdministration(), MemoryNode().gateway(auth=bench), run)
    logins = {name: bench.add_user(name, "readwrite") for name in ("greedy", "other")}
    commands = [{"arguments": [b"GET", b"k"]}]
    calls = [
        asyncio.ensure_future(call_method(methods, "RunRedisCommands", logins[name], namespace=name, commands=commands))
        for name in ["greedy"] * CALLS_AT_ONCE_MAX + ["other"]
    ]
    for _ in range(100):
        await asyncio.sleep(0)
    at_once = sorted(started)
    release.set()
    await asyncio.wait(calls)
    assert ["greedy"] * USER_CALLS_AT_ONCE_MAX + ["other"] == at_once
    assert len(calls) == len(started)


def test_a_restored_role_with_a_long_prefix_stays_editable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Older backups have prefixes of up to 506 bytes. Such a grant is kept and can be revoked, but not given anew."""
    cluster, old = AuthCluster(monkeypatch, 1), prefix_role(b"p" * 500, Access.READ)
    saved = decode_saved_table(AuthTable(roles={"old": old}).encode())
    cluster.set_table(merge_saved_table(cluster.table, saved, always_enabled=False)[0])
    cluster.add_user("ada", "old")
    long = {"keys": [{"access": "read", "namespace": old.keys[0].namespace, "prefix": b"p" * 500}]}
    cluster.call("ChangeRole", name="old", grant={"privileges": ["scripts"]})
    assert old.keys == cluster.table.roles["old"].keys
    cluster.call("ChangeRole", name="old", revoke=long)
    assert Role((), old.channels, (Privilege.SCRIPTS,)) == cluster.table.roles["old"]
    with pytest.raises(InvalidRequest, match="a prefix can have at most"):
        cluster.call("ChangeRole", name="old", grant=long)


@pytest.mark.slow
def test_operator_cannot_make_keys_vanish(cluster: AuthCluster, logins: dict[str, Login]) -> None:
    """An operator raises limits, but only the namespace's admin turns on eviction, lowers its limit, or sets a TTL."""
    cluster.call("CreateNamespace", logins["operator"], name="shop", settings={"keys_max": 100})
    cluster.call("ChangeNamespace", logins["operator"], name="shop", settings={"keys_max": 50})
    for settings in ({"eviction": "EVICTION_LRU"}, {"keys_max": 1}, {"bytes_max": 1}, {"default_ttl_ms": 1}):
        with pytest.raises(PermissionDenied, match="administer namespace 'shop'"):
            cluster.call("ChangeNamespace", logins["operator"], name="shop", settings=settings)
        cluster.call("ChangeNamespace", logins["shop-admin"], name="shop", settings=settings)
    cluster.call("ChangeNamespace", logins["operator"], name="shop", settings={"keys_max": 9, "default_ttl_ms": 0})


@pytest.mark.slow
def test_replacing_a_namespace_needs_the_right_on_all_names(cluster: AuthCluster, logins: dict[str, Login]) -> None:
    """Otherwise the admin of one namespace could give another's keys a name that it may read."""
    own = dict.fromkeys(("name", "replacement", "old_name"), "shop")
    for field in own:
        with pytest.raises(PermissionDenied, match="administer namespace 'other'"):
            cluster.call("ReplaceNamespace", logins["shop-admin"], **own | {field: "other"})


@pytest.mark.slow
def test_users_see_only_their_namespaces(cluster: AuthCluster, logins: dict[str, Login]) -> None:
    """The list is filtered, and the refusal of a name is the same whether the namespace exists or not."""
    cluster.call("CreateNamespace", logins["admin"], name="shop")
    seen = {
        user: [each.name for each in cluster.call("ListNamespaces", logins[user]).namespaces]
        for user in ("reader", "nothing", "monitor")
    }
    assert {"reader": ["shop"], "nothing": [], "monitor": ["default", "shop"]} == seen
    for name in ("default", "absent"):
        with pytest.raises(PermissionDenied, match=f"^user reader may not see namespace '{name}'$"):
            cluster.call("ListNamespaces", logins["reader"], name=name)


def test_statistics_of_a_namespace_need_the_right_to_read_all_of_it(
    cluster: AuthCluster, logins: dict[str, Login]
) -> None:
    """Exact counts per shard would show when others create keys, how large the values are, and which gets miss."""
    cluster.call("CreateNamespace", logins["admin"], name="shop", settings={"keys_max": 7})
    shown = set()
    for user in ("reader", "writer", "readonly", "shop-admin", "monitor"):
        (found,) = cluster.call("ListNamespaces", logins[user], name="shop").namespaces
        assert 7 == found.settings.keys_max
        if found.shares:
            shown.add(user)
        else:
            assert ["name", "settings", "statistics_hidden"] == [field.name for field, _ in found.ListFields()]
    assert {"readonly", "shop-admin", "monitor"} == shown


def test_only_an_admin_cancels_a_restore(cluster: AuthCluster, logins: dict[str, Login]) -> None:
    """Cancelling an awaited restore opens the cluster, which is not an operator's decision."""
    peers = PeerClient(cluster.nodes[1].server)  # type: ignore[arg-type]
    job = administer(cluster.nodes, peers.update_metadata(lambda old: submit_job(old, RESTORE_AWAITED, OPERATOR, 1)))
    assert job.restore_job is not None
    with pytest.raises(PermissionDenied):
        cluster.call("CancelJob", logins["operator"], id=job.restore_job.id)
    assert "cancelled" == cluster.call("CancelJob", logins["admin"], id=job.restore_job.id).job.state


def test_job_records_its_user_and_shows_no_key(cluster: AuthCluster, logins: dict[str, Login]) -> None:
    """A job names who submitted it, and a key that an error has put into its note is hidden from monitors."""
    cluster.call("ChangeNodes", logins["operator"], action="NODE_ACTION_LABEL", nodes=[1], labels={"zone": "a"})
    fields = {"runner": 1, "state": "ROLLING_RESTART_STATE_RUNNING", "note": "the record b'card:4111' is damaged"}
    cluster.call("RecordRollingRestart", logins["admin"], **fields)
    (label,), (restart,) = (cluster.call("ListJobs", logins["monitor"], ended=ended).jobs for ended in (True, False))
    assert ("operator", "admin", "the record <hidden> is damaged") == (label.user, restart.user, restart.note)
    assert "card:" not in str(cluster.call("GetCluster", logins["monitor"]))


def test_audit_says_what_was_changed_and_holds_no_secret(cluster: AuthCluster) -> None:
    """Lines name users, roles and grants, also of refused changes, but no password, token, key or value."""
    root, token, _ = by_password("root"), new_token(), changes(cluster)
    cluster.add_user("ada", "readonly")
    cluster.call(
        "CreateRole", root, name="r", rights={"keys": [{"access": "read", "namespace": "*", "prefix": b"\xff"}]}
    )
    cluster.call("CreateToken", root, user="ada", secret=token)
    with pytest.raises(RaftCacheError):
        cluster.call("RevokeToken", root, id=token.decode())
    with pytest.raises(PreconditionFailed):
        cluster.call("DeleteUser", root, name="root")
    for _ in range(3):
        with pytest.raises(PreconditionFailed):
            cluster.call("LoadRecords", root, backup=7, whole_cluster=True, keys=[b"card"], records=[b"4111"])
    assert [
        ("ok", "{name=ada roles=[readonly] password=<hidden>}"),
        ("ok", r"{name=r rights={keys=[{access=read namespace=* prefix='\xff'}]}}"),
        ("ok", f"{{user=ada secret=<token {token_id_of(token)}>}}"),
        ("INVALID_REQUEST", "{id=<hidden>}"),
        ("PRECONDITION_FAILED", "{name=root}"),
        ("PRECONDITION_FAILED", "{backup=7}"),
    ] == [(line["result"], line["detail"]) for line in changes(cluster)]


@pytest.mark.slow
@pytest.mark.interpreted
def test_change_of_unknown_outcome_is_audited_as_such(monkeypatch: pytest.MonkeyPatch) -> None:
    """A change whose write reached a leader that then lost its majority is not recorded as failed."""
    cluster = AuthCluster(monkeypatch)
    root, leader = cluster.enable(), cluster.nodes.lead(CATALOG_SHARD)
    document = leader.engine.topology.replicated_metadata
    write = document._write

    def write_alone(*arguments: Any) -> None:
        cluster.nodes.isolate(leader)
        write(*arguments)

    monkeypatch.setattr(document, "_write", write_alone)
    with pytest.raises(OutcomeUnknown):
        cluster.call("AddUser", root, at=leader.node, name="ada", password=password_of("ada"))
    assert ("admin.AddUser", "OUTCOME_UNKNOWN") == (cluster.audit[-1]["action"], cluster.audit[-1]["result"])
