"""The calls that manage access control: what they change, for whom, when they return, and that they can be repeated."""

import asyncio
import threading
from dataclasses import replace
from typing import Any

import pytest

from raftcache.auth.hashing import new_token, token_id_of
from raftcache.auth.login import Login
from raftcache.auth.table import TABLE_BYTES_MAX, AuthTable, Token, User
from raftcache.cli.cluster.status_view import status_text
from raftcache.errors import (
    InvalidRequest,
    Overloaded,
    PermissionDenied,
    PreconditionFailed,
    Unauthenticated,
    Unavailable,
)
from raftcache.model.ids import CATALOG_SHARD, UserId
from raftcache.node.admin.auth import password_hasher
from raftcache.node.admin.auth.table_updater import OWN_CHANGES_MAX
from raftcache.node.admin.auth.tokens import DAY_MS, OWN_TOKENS_MAX
from raftcache.shard.reconcile.change_queue import user_author
from raftcache.shard.rpc.bootstrap import INIT_NODE
from raftcache.shard.rpc.messages import PULL_METADATA, PUSH_METADATA
from raftcache.transport.local_node import PeerSettings
from tests.framework.auth import ADDRESS, password_of
from tests.framework.nodes.auth_cluster import (
    ANONYMOUS,
    GRACE_MS,
    NODE_SECRET,
    AuthCluster,
    by_password,
    by_token,
    call_method,
)
from tests.framework.nodes.cluster import administer, join

ROOT = by_password("root")
NEW = b"a new password"
SET, ADD, REMOVE_OLD, REMOVE_ALL = (f"PASSWORD_ACTION_{name}" for name in ("SET", "ADD", "REMOVE_OLD", "REMOVE_ALL"))


@pytest.fixture
def one(monkeypatch: pytest.MonkeyPatch) -> AuthCluster:
    """One node with access control on, the administrator `root`, and `ada` with the role `readwrite`."""
    cluster = AuthCluster(monkeypatch, 1)
    cluster.enable()
    cluster.add_user("ada", "readwrite")
    return cluster


def signs_in(cluster: AuthCluster, login: Login, at: int = 1) -> bool:
    try:
        return bool(cluster.call("WhoAmI", login, at=at).enabled)
    except Unauthenticated:
        return False


def grants(*accesses: str, prefix: bytes = b"m:") -> dict[str, Any]:
    return {"keys": [{"access": access, "namespace": "shop", "prefix": prefix} for access in accesses]}


@pytest.mark.slow
def test_every_change_can_be_repeated_and_shows_no_hash(one: AuthCluster) -> None:
    """The second call of each succeeds, writes nothing and logs no event; no response holds a hash or password."""
    token, said, events = new_token(), "", one.nodes[1].observer
    steps: list[tuple[str, dict[str, Any]]] = [
        ("CreateRole", {"name": "shop", "rights": grants("read")}),
        ("ChangeRole", {"name": "shop", "grant": grants("write")}),
        ("ChangeRole", {"name": "shop", "revoke": grants("read")}),
        ("AddUser", {"name": "web", "roles": ["shop"], "password": password_of("web")}),
        ("ChangeUser", {"name": "web", "grant_roles": ["monitor"], "certificate_name": "web.example"}),
        ("ChangeUser", {"name": "web", "revoke_roles": ["monitor"]}),
        ("ChangePassword", {"user": "web", "action": ADD, "password": NEW}),
        ("ChangePassword", {"user": "web", "action": REMOVE_OLD}),
        ("ChangePassword", {"user": "web", "action": SET, "password": password_of("web")}),
        ("CreateToken", {"user": "web", "secret": token}),
        ("RevokeToken", {"id": token_id_of(token)}),
        ("ChangePassword", {"user": "web", "action": REMOVE_ALL}),
        ("DeleteRole", {"name": "shop"}),
        ("DeleteUser", {"name": "web"}),
        ("DisableAuth", {}),
        ("EnableAuth", {}),
    ]
    for method, fields in steps:
        count, first = len(events.of("access_changed")), one.call(method, ROOT, **fields)
        table = one.table
        one.nodes.tick()
        second = one.call(method, ROOT, **fields)
        assert (True, False, True) == (first.change.changed, second.change.changed, one.table is table), method
        assert [first.change.description] == [event["what"] for event in events.of("access_changed")[count:]]
        lists = [one.call(name, ROOT) for name in ("ListUsers", "ListRoles", "ListTokens", "WhoAmI", "GetAuthStatus")]
        said = f"{first}{second}{lists}{events.of('access_changed')}"
        hidden = ["argon2", "password of", NEW.decode(), *[each.digest for each in table.tokens.values()]]
        assert [] == [secret for secret in hidden if secret in said], method
    assert "root" == events.of("access_changed")[-2]["by"]


def test_what_exists_with_other_properties_is_not_overwritten(one: AuthCluster) -> None:
    """Adding a user or role again with something else is refused, as are mistyped names in a revocation."""
    one.call("CreateRole", ROOT, name="shop", rights=grants("read", "write"))
    assert not one.call("CreateRole", ROOT, name="shop", rights=grants("write", "read")).change.changed
    for method, fields in (
        ("AddUser", {"name": "ada", "roles": ["readwrite"], "password": NEW}),
        ("CreateRole", {"name": "shop", "rights": grants("read")}),
        ("ChangeUser", {"name": "ada", "revoke_roles": ["readwrit"]}),
        ("ChangeRole", {"name": "shop", "revoke": grants("read", prefix=b"m:narrower")}),
        ("DeleteUser", {"name": "root"}),
        ("ChangeUser", {"name": "root", "revoke_roles": ["admin"]}),
        ("ChangePassword", {"user": "root", "action": REMOVE_ALL}),
    ):
        with pytest.raises(PreconditionFailed):
            one.call(method, ROOT, **fields)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("AddUser", {"name": "a\nb"}),
        ("AddUser", {"name": "(node admin)"}),
        ("AddUser", {"name": "bob", "password": b"short"}),
        ("CreateRole", {"name": "r", "rights": {"privileges": ["admin"]}}),
        ("CreateRole", {"name": "r", "rights": grants("all")}),
        ("ChangeRole", {"name": "readonly", "grant": grants("write")}),
        ("ChangePassword", {"user": "ada", "action": SET}),
        ("CreateToken", {"user": "ada", "secret": b"rct_1_weak"}),
        ("CreateToken", {"user": "ada", "lifetime_ms": (1 << 64) - 1}),
    ],
)
def test_bad_input_is_refused(one: AuthCluster, method: str, fields: dict[str, Any]) -> None:
    """Odd names, weak secrets, unknown rights and changes of built-in roles are invalid requests."""
    with pytest.raises(InvalidRequest):
        one.call(method, ROOT, **fields)


def test_password_is_rotated_with_two_at_a_time(one: AuthCluster) -> None:
    """Both work between adding the new and removing the old one, and a third is refused."""
    old, new = by_password("ada"), by_password("ada", NEW)
    one.call("ChangePassword", ROOT, user="ada", action=ADD, password=NEW)
    assert (True, True) == (signs_in(one, old), signs_in(one, new))
    with pytest.raises(PreconditionFailed, match="first remove the old one"):
        one.call("ChangePassword", ROOT, user="ada", action=ADD, password=b"a third password")
    one.call("ChangePassword", new, action=REMOVE_OLD)
    assert (False, True) == (signs_in(one, old), signs_in(one, new))


def test_token_or_certificate_yields_no_password(one: AuthCluster) -> None:
    """Their holder must give the current password, whose guesses are audited; the call can then be repeated."""
    one.call("ChangeUser", ROOT, name="ada", certificate_name="ada.example")
    token = by_token(one.call("CreateToken", ROOT, user="ada").secret)
    for login in (token, Login(ADDRESS, certificate_names=("ada.example",))):
        for current in (b"", b"a wrong guess", token.secret):
            with pytest.raises(PermissionDenied, match="current"):
                one.call("ChangePassword", login, action=ADD, password=NEW, current_password=current)
    assert "ada" in {line["user"] for line in one.audit if line["event"] == "sign_in_failed"}
    fields = {"action": SET, "password": NEW, "current_password": password_of("ada")}
    assert [True, False] == [one.call("ChangePassword", token, **fields).change.changed for _ in range(2)]
    assert (False, True) == (signs_in(one, by_password("ada")), signs_in(one, by_password("ada", NEW)))


def test_users_manage_only_their_own_tokens(one: AuthCluster) -> None:
    """A token expires after 90 days and makes no other token, and the tokens of others can be neither seen nor revoked."""
    own, foreign = one.call("CreateToken", by_password("ada")), one.call("CreateToken", ROOT, lifetime_ms=365 * DAY_MS)
    ada = by_token(own.secret)
    assert (90 * DAY_MS, own.token) == (own.token.expires_ms - own.token.created_ms, one.call("WhoAmI", ada).token)
    as_password = by_password("ada", own.secret)
    for login, lifetime_ms in ((ada, 1), (as_password, 1), (by_password("ada"), 91 * DAY_MS)):
        with pytest.raises(PermissionDenied):
            one.call("CreateToken", login, lifetime_ms=lifetime_ms)
    assert [own.token] == list(one.call("ListTokens", ada).tokens)
    assert not one.call("RevokeToken", ada, id=foreign.token.id).change.changed
    assert one.call("RevokeToken", ada, id=own.token.id).change.changed
    assert (False, True) == (signs_in(one, ada), signs_in(one, by_token(foreign.secret)))


@pytest.mark.slow
def test_no_user_fills_the_table_or_keeps_the_catalog_busy(one: AuthCluster) -> None:
    """The number of a user's own tokens is limited, and so is the rate of its changes."""
    tokens = {f"{number:012}": Token("ada", "digest", 0, 1 << 50) for number in range(OWN_TOKENS_MAX)}
    one.set_table(replace(one.table, tokens=tokens))
    for error in [PreconditionFailed] * OWN_CHANGES_MAX + [Overloaded]:
        with pytest.raises(error):
            one.call("CreateToken", by_password("ada"))
    assert one.call("CreateToken", ROOT, user="ada").change.changed


@pytest.mark.slow
@pytest.mark.parametrize("user", ["eve", "ada"])
def test_call_under_way_cannot_undo_a_revocation(one: AuthCluster, user: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """An admin or a user whose password is removed while its new one is being hashed does not get the new one."""
    one.add_user("eve", "admin")
    stored_hash, methods = password_hasher.stored_hash, one.access[1].methods

    async def hash_slowly(password: bytes, existing: tuple[str, ...]) -> str:
        await call_method(methods, "ChangePassword", ROOT, user=user, action=REMOVE_ALL)
        return await stored_hash(password, existing)

    monkeypatch.setattr(password_hasher, "stored_hash", hash_slowly)
    with pytest.raises(Unauthenticated):
        one.call("ChangePassword", by_password(user), action=SET, password=NEW)
    assert () == one.table.users[user].password_hashes


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["role", "password"])
def test_call_under_way_needs_its_right_until_it_writes(
    one: AuthCluster, lost: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller who stays signed in changes nothing after losing the role admin, or the password that it has proved."""
    one.add_user("eve", "admin" if lost == "role" else "readonly")
    eve = by_token(one.call("CreateToken", ROOT, user="eve").secret)
    stored_hash, methods, tables = password_hasher.stored_hash, one.access[1].methods, list[AuthTable]()

    async def hash_slowly(password: bytes, existing: tuple[str, ...]) -> str:
        if lost == "role":
            await call_method(methods, "ChangeUser", ROOT, name="eve", revoke_roles=["admin"])
        else:
            await call_method(methods, "ChangePassword", ROOT, user="eve", action=REMOVE_ALL)
        tables.append(one.table)
        return await stored_hash(password, existing)

    monkeypatch.setattr(password_hasher, "stored_hash", hash_slowly)
    method, fields = {
        "role": ("AddUser", {"name": "second-eve", "roles": ["admin"]}),
        "password": ("ChangePassword", {"action": SET, "current_password": password_of("eve")}),
    }[lost]
    with pytest.raises(PermissionDenied):
        one.call(method, eve, password=NEW, **fields)
    assert [one.table] == tables


async def test_new_passwords_are_hashed_by_one_other_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """However many calls set passwords at once, one thread hashes them, and it is not the event loop's."""
    monkeypatch.setattr(password_hasher, "hash_password", lambda _: str(threading.get_ident()))
    async with asyncio.TaskGroup() as tasks:
        hashes = [tasks.create_task(password_hasher.stored_hash(NEW, ())) for _ in range(20)]
    (thread,) = {task.result() for task in hashes}
    assert str(threading.get_ident()) != thread


def test_enable_refuses_to_lock_its_caller_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """It needs an administrator, and that administrator's true credentials or `force`."""
    cluster = AuthCluster(monkeypatch, 1)
    with pytest.raises(PreconditionFailed, match="auth user add NAME --role admin"):
        cluster.call("EnableAuth", force=True)
    cluster.add_user("root", "admin")
    for login, why in (
        (ANONYMOUS, "no credentials"),
        (cluster.add_user("ada", "operator"), "ada does not have the role admin"),
    ):
        with pytest.raises(PreconditionFailed, match=f"lock yourself out: .*{why}"):
            cluster.call("EnableAuth", login)
    with pytest.raises(Unauthenticated, match="password is wrong"):
        cluster.call("EnableAuth", by_password("root", b"mistyped password"))
    for login, force in ((ROOT, False), (by_token(NODE_SECRET), False), (ANONYMOUS, True)):
        assert cluster.call("EnableAuth", login, force=force).change.changed
        cluster.call("DisableAuth", ROOT)


@pytest.mark.slow
def test_switch_heeds_the_settings_of_other_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Enabling warns of a plain peer port, and disabling is refused while a node requires access control."""
    cluster = AuthCluster(monkeypatch)
    cluster.restart(2, plain_peer_port=True)
    (warning,) = cluster.call("EnableAuth", cluster.add_user("root", "admin")).change.warnings
    assert "without TLS (tls.insecure): n2." in warning
    cluster.restart(3, required=True)
    with pytest.raises(PreconditionFailed, match="ports: n3"):
        cluster.call("DisableAuth", ROOT)


@pytest.mark.slow
def test_change_returns_when_the_nodes_have_it_and_names_the_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node without a catalog replica has it on return; one that gets no metadata, or is down, is named."""
    cluster = AuthCluster(monkeypatch)
    outer = cluster.nodes.add()
    cluster.attach(outer)
    join(cluster.nodes, outer, cluster.nodes[1])
    cluster.enable()
    assert [True] * 4 == [access.authorizer.enabled for access in cluster.access.values()]
    cluster.nodes.hold_calls = lambda call: call.kind in (PUSH_METADATA.number, PULL_METADATA.number)
    down = next(node for node in cluster.nodes if node.node != 1 and not node.leads(CATALOG_SHARD))
    down.stop()
    assert [f"n{down.node}", "n4"] == cluster.call("AddUser", ROOT, name="ada").change.lagging_nodes
    states = {node.name: node.table for node in cluster.call("GetAuthStatus", ROOT).nodes}
    assert ("current", "", "behind") == (states["n1"], states[f"n{down.node}"], states["n4"])


@pytest.mark.slow
def test_status_works_without_the_catalog_and_says_why_clients_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """A monitor sees the grace period run and end at a node that is cut off, where all other calls are refused."""
    cluster = AuthCluster(monkeypatch)
    cluster.enable()
    monitor = cluster.add_user("mona", "monitor")
    cluster.nodes.isolate(cluster.nodes[1])
    for wait_ms, table in ((6_000, "unconfirmed"), (GRACE_MS, "expired")):
        cluster.wait_ms(wait_ms)
        status = cluster.call("GetCluster", monitor)
        (finding,) = [each for each in status.findings if each.code.startswith("auth_")]
        assert (True, f"auth_table_{table}", "problem", 1) == (
            status.auth_enabled,
            finding.code,
            finding.severity,
            finding.node,
        )
        assert f"{finding.text} to do: restore the node's connection" in " ".join(status_text(status).split())
        assert table == cluster.call("GetAuthStatus", monitor).nodes[0].table
    with pytest.raises(Unavailable, match="may be out of date"):
        cluster.call("ChangeSetting", ROOT, name="heal", value="off")


@pytest.mark.slow
@pytest.mark.parametrize("again", [1, 2, 3])
def test_interrupted_init_keeps_its_admin(again: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """No node is ever an open member, and only the same admin and password finish the init, from any node."""
    cluster = AuthCluster(monkeypatch, init=False)
    nodes, node_admin = cluster.nodes, by_token(NODE_SECRET)
    plain = {"peer_addresses": [node.address for node in nodes], "shards": 1}
    fields = plain | {"admin": "root", "admin_password": password_of("root")}
    nodes.hold_calls = lambda call: call.kind == INIT_NODE.number and call.target == 3
    with pytest.raises(AssertionError, match="does not end"):
        administer(nodes, call_method(cluster.access[1].methods, "Init", ANONYMOUS, **fields), ticks=5)
    nodes.hold_calls = lambda call: False
    assert [False, True, False] == [access.authorizer.enabled for access in cluster.access.values()]
    for other in (plain, fields | {"admin_password": NEW}, fields | {"admin": "eve"}):
        with pytest.raises(PreconditionFailed, match="repeat it with the same options"):
            cluster.call("Init", node_admin, at=again, **other)
    assert 1 == len({cluster.call("Init", node_admin, at=again, **fields).cluster for _ in range(2)})
    assert [(True, False)] * 3 == [(signs_in(cluster, ROOT, at), signs_in(cluster, ANONYMOUS, at)) for at in (1, 2, 3)]


def test_node_that_requires_access_control_needs_an_admin_or_a_restore(monkeypatch: pytest.MonkeyPatch) -> None:
    """An init that would leave such a node without any user is refused, unless a backup is to bring the users."""
    cluster = AuthCluster(monkeypatch, 2, init=False)
    cluster.nodes[2].server.auth_required = True  # type: ignore[union-attr]
    fields = {"peer_addresses": [node.address for node in cluster.nodes], "shards": 1}
    with pytest.raises(PreconditionFailed, match="init --admin NAME"):
        cluster.call("Init", **fields)
    assert cluster.call("Init", for_restore=True, **fields).cluster


@pytest.mark.slow
def test_concurrent_changes_at_one_node_all_succeed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A script that adds users in parallel does not exhaust the retries of the catalog's compare-and-swap."""
    cluster = AuthCluster(monkeypatch)
    cluster.add_user("ada")

    async def add_all() -> None:
        async with asyncio.TaskGroup() as tasks:
            for number in range(8):
                for method, fields in (("CreateRole", {"name": f"r{number}"}), ("CreateToken", {"user": "ada"})):
                    tasks.create_task(call_method(cluster.access[1].methods, method, ANONYMOUS, **fields))

    administer(cluster.nodes, add_all())
    assert (8, 8) == (len(cluster.table.tokens), len(cluster.table.roles))


def with_many_users(table: AuthTable, count: int) -> AuthTable:
    """Returns `table` with `count` more users, who have a password and a token of the real sizes."""
    users = {f"user-{n:05}": User(UserId(100 + n), ("readwrite",), (f"{n:097}",)) for n in range(count)}
    tokens = {f"{n:012}": Token(name, f"{n:064}", 1 << 40, 1 << 50, "a description") for n, name in enumerate(users)}
    return replace(table, next_user_id=100 + count, users=table.users | users, tokens=tokens)


@pytest.mark.slow
def test_two_thousand_users_are_listed_in_pages(one: AuthCluster) -> None:
    """Every user and token is listed once, and no page is large."""
    one.set_table(with_many_users(one.table, 2_000))
    for method, field, key in (("ListUsers", "users", "name"), ("ListTokens", "tokens", "id")):
        pages = [one.call(method, ROOT)]
        while pages[-1].next:
            pages.append(one.call(method, ROOT, after=pages[-1].next))
        assert sorted(getattr(one.table, field)) == [
            getattr(each, key) for page in pages for each in getattr(page, field)
        ]
        assert max(page.ByteSize() for page in pages) < 20_000


@pytest.mark.slow
def test_full_table_reaches_a_joining_and_a_lagging_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """A table at its size limit fits into one frame, and a further change travels as a small patch."""
    cluster = AuthCluster(monkeypatch, 1)
    cluster.enable()
    nodes, lagging, joining = cluster.nodes, cluster.nodes.add(), cluster.nodes.add()
    join(nodes, lagging, nodes[1])
    lagging.stop()
    cluster.set_table(with_many_users(cluster.table, 8_000))
    assert 0.95 * TABLE_BYTES_MAX < len(cluster.table.encode()) < TABLE_BYTES_MAX
    lagging.start()
    join(nodes, joining, nodes[1])
    for node in (lagging, joining):
        cluster.attach(node)
    nodes.until(lambda: cluster.access[2].authorizer.table == cluster.table, "the lagging node to catch up")
    assert (
        max(nodes.answer_bytes_max, *[len(call.payload) for call in nodes.calls])
        < PeerSettings().limits.frame_bytes_max
    )
    nodes.tick(2)
    nodes.calls.clear()
    assert [] == cluster.call("DeleteUser", ROOT, name="user-00007").change.lagging_nodes
    assert cluster.table == cluster.access[3].authorizer.table
    assert max(len(call.payload) for call in nodes.calls) < 2_000


def test_deleting_a_user_overtakes_its_queued_changes(one: AuthCluster) -> None:
    """The user's change of a namespace was accepted first, and is then rejected without effect."""
    one.call("CreateRole", ROOT, name="shop", rights={"keys": [{"access": "admin", "namespace": "shop"}]})
    login, methods = one.add_user("bob", "shop"), one.access[1].methods
    queue = one.nodes[1].engine.topology.replicated_metadata._queue
    queue.add((9, 9), user_author("bob"), lambda _: None)

    async def race() -> None:
        creation = asyncio.ensure_future(call_method(methods, "CreateNamespace", login, name="shop"))
        while not (queue._waiting or creation.done()):  # noqa: ASYNC110 - the queue has no event
            await asyncio.sleep(0)
        await call_method(methods, "DeleteUser", ROOT, name="bob")
        await creation

    with pytest.raises(Unauthenticated):
        administer(one.nodes, race())
    assert "shop" not in one.nodes[1].engine.metadata.namespaces.by_name


def test_enable_refuses_to_cut_nodes_off_from_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes of different operating system users would lose their quorum, so not even `force` helps."""
    cluster = AuthCluster(monkeypatch, 1)
    cluster.add_user("root", "admin")
    cluster.access[1].sync._would_refuse_peers = lambda: True
    with pytest.raises(PreconditionFailed, match="another operating system user"):
        cluster.call("EnableAuth", ROOT, force=True)
