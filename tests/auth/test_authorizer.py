"""The authorizer signs in by password, token and certificate, follows every revocation, and refuses when in doubt."""

import json
from base64 import b64encode
from dataclasses import replace
from functools import partial
from unittest.mock import Mock, patch

import pytest
from argon2.low_level import lib

from raftcache.auth.authorizer import TableState
from raftcache.auth.hashing import NODE_TOKEN_ID, matching_hash, new_token, token_digest
from raftcache.auth.login import Login, login_from_header
from raftcache.auth.roles import Access, Privilege
from raftcache.auth.table import AuthTable
from raftcache.errors import NodeUnavailable, PermissionDenied, RaftCacheError, Unavailable
from raftcache.gateway.grpc.server.sign_in import RightsSubscription
from tests.framework.auth import ADDRESS, AuthBench, cheap_hash, password_of, prefix_role
from tests.framework.fakes.clock import ManualClock

OUT_OF_MEMORY = lib.ARGON2_MEMORY_ALLOCATION_ERROR


@pytest.fixture
def bench() -> AuthBench:
    bench = AuthBench()
    bench.add_user("ada", prefix_role(b"a:"))
    return bench


def outcome(bench: AuthBench, login: Login) -> str:
    """Returns the name of the user as whom `login` is signed in, or the reason of the error."""
    bench.authorizer.when_ready(login, lambda: None)
    bench.scheduler.run()
    try:
        return bench.authorizer.permissions(login, "test").user
    except RaftCacheError as error:
        return error.reason


def change_ada(bench: AuthBench, **fields: object) -> None:
    bench.change(lambda table: table.with_changed_user("ada", replace(table.user("ada"), **fields)))


def test_only_the_right_credentials_sign_in(bench: AuthBench) -> None:
    """Wrong credentials do not fall back on a valid certificate, and a user's name alone is not its certificate's."""
    change_ada(bench, certificate_name="ada.example")
    token, password, certificate = bench.tokens["ada"], password_of("ada"), ("other", "ada.example")
    right = [
        Login(ADDRESS, user="ada", secret=password),
        *(Login(ADDRESS, user=user, secret=token) for user in ("", "default", "ada")),
        Login(ADDRESS, certificate_names=certificate),
    ]
    assert {"ada"} == {outcome(bench, login) for login in right}
    wrong = [
        Login(ADDRESS),
        Login(ADDRESS, certificate_names=("root", "")),
        Login(ADDRESS, secret=password),
        Login(ADDRESS, user="root", secret=token),
        *(Login(ADDRESS, user=user, secret=password) for user in ("root", "Ada", "nobody", "a" * 100_000)),
        *(Login(ADDRESS, user="ada", secret=each, certificate_names=certificate) for each in (b"", password + b"\0")),
        *(Login(ADDRESS, secret=token[:length]) for length in range(1, len(token))),
        Login(ADDRESS, secret=token + b"0"),
        Login(ADDRESS, secret=b"rct_\xff_\xff"),
    ]
    assert {"UNAUTHENTICATED"} == {outcome(bench, login) for login in wrong}


def test_a_user_of_all_keys_has_none_of_a_temporary_namespace(bench: AuthBench) -> None:
    """The console's key browser and running watches rely on these two checks alone."""
    authorizer, login = bench.authorizer, bench.add_user("writer", "readwrite")
    for require, keys in ((authorizer.require_key, [b"k"]), (authorizer.require_range, [b"", None])):
        require(login, "test", "shop.old", *keys, reads=True, writes=True)
        with pytest.raises(PermissionDenied):
            require(login, "test", "shop.restoring-0123abcd", *keys, reads=True, writes=False)


def test_header_gives_basic_and_bearer_credentials(bench: AuthBench) -> None:
    """A malformed header signs nobody in, not even by the certificate."""
    change_ada(bench, certificate_name="c", password_hashes=(cheap_hash(b"with:colon"),))
    headers = {
        b"": "ada",
        b"bearer " + bench.tokens["root"]: "root",
        b"Basic " + b64encode(b"ada:with:colon"): "ada",
        **dict.fromkeys([b"Bearer ", b"Basic !", b"Basic " + b64encode(b"ada"), b"Digest x"], "UNAUTHENTICATED"),
    }
    assert headers == {header: outcome(bench, login_from_header(ADDRESS, header, ("c",))) for header in headers}


def test_password_is_rotated_without_a_gap(bench: AuthBench) -> None:
    """Both passwords work until the old one is removed, which ends its sign-ins at once and leaves the others."""
    old, new = (Login(ADDRESS, user="ada", secret=each) for each in (password_of("ada"), b"the new one"))
    assert ["ada", "UNAUTHENTICATED"] == [outcome(bench, old), outcome(bench, new)]
    hashes = (*bench.authorizer.table.user("ada").password_hashes, cheap_hash(new.secret))
    change_ada(bench, password_hashes=hashes)
    assert ["ada", "ada"] == [outcome(bench, old), outcome(bench, new)]
    change_ada(bench, password_hashes=hashes[1:])
    assert bench.authorizer.is_ready(old)
    again = Login(ADDRESS, user="ada", secret=old.secret)
    assert ["UNAUTHENTICATED", "UNAUTHENTICATED", "ada"] == [outcome(bench, each) for each in (old, again, new)]


def test_password_that_is_removed_while_it_is_hashed_does_not_sign_in(bench: AuthBench) -> None:
    """The result of the check is compared with the table as it is afterwards."""
    login = Login(ADDRESS, user="ada", secret=password_of("ada"))
    bench.authorizer.when_ready(login, lambda: None)
    change_ada(bench, password_hashes=(cheap_hash(b"another one"),))
    assert "UNAUTHENTICATED" == outcome(bench, login)


def test_password_that_cannot_be_hashed_is_not_taken_for_wrong(bench: AuthBench) -> None:
    """Without memory for Argon2 the client is told to try again, and its next attempt signs in."""
    login = Login(ADDRESS, user="ada", secret=password_of("ada"))
    with patch.object(bench.scheduler, "run_in_thread", lambda work, done: done(None)):
        assert "OVERLOADED" == outcome(bench, login)
    assert "ada" == outcome(bench, login)
    with patch("argon2.low_level.lib", Mock(wraps=lib, ARGON2_OK=0, argon2_verify=lambda *_: OUT_OF_MEMORY)):
        with pytest.raises(MemoryError):
            matching_hash(login.secret, (login.matched_hash,))


def test_revocations_reach_logins_and_subscribers(bench: AuthBench) -> None:
    """A lost right and a deleted user hold for the next request, and subscribers hear of each once."""
    authorizer, login, heard = bench.authorizer, Login(ADDRESS, secret=bench.tokens["ada"]), list[None]()
    authorizer.subscribe(lambda: heard.append(None))
    authorizer.require_key(login, "put", "default", b"a:1", reads=True, writes=True)
    bench.set_roles("ada", prefix_role(b"a:", Access.READ))
    authorizer.require_key(login, "get", "default", b"a:1", reads=True, writes=False)
    with pytest.raises(PermissionDenied, match="user ada may not write this key in namespace 'default'"):
        authorizer.require_key(login, "put", "default", b"a:1", reads=False, writes=True)
    bench.change(lambda table: table.without_user("ada"))
    authorizer.tick()
    assert ("UNAUTHENTICATED", 2) == (outcome(bench, login), len(heard))


def test_change_costs_only_the_streams_that_it_concerns(bench: AuthBench) -> None:
    """Those of other users keep their merged rights and are not checked again, but all hear of an expired table."""
    authorizer, heard = bench.authorizer, list[str]()
    logins = {"ada": Login(ADDRESS, secret=bench.tokens["ada"]), "bob": bench.add_user("bob", prefix_role(b"b:"))}
    for name, login in logins.items():
        assert name == outcome(bench, login)
        RightsSubscription(authorizer, login, partial(heard.append, name))
    bench.add_user("eve", "readonly")
    assert [] == heard
    bench.change(lambda table: table.with_role("bob-0", prefix_role(b"c:")))
    assert ["bob"] == heard
    assert [b"c:"] == authorizer.permissions(logins["bob"], "test").subscribable.prefixes
    authorizer.set_table(authorizer.table, TableState.EXPIRED)
    authorizer.tick()
    assert ["bob", "ada", "bob"] == heard


def test_users_with_the_same_roles_share_the_work_of_merging_them(bench: AuthBench) -> None:
    """Each keeps its own name and id. Otherwise a change of a large role would be merged once for every user."""
    logins = [bench.add_user(name, "ada-0") for name in ("bob", "eve")]
    bob, eve = [bench.authorizer.permissions(login, "test") for login in logins]
    assert bob.in_namespace("default") is eve.in_namespace("default")
    assert [("bob", 3), ("eve", 4)] == [(each.user, each.user_id) for each in (bob, eve)]


def test_subscriber_that_raises_hides_no_revocation_from_the_others(bench: AuthBench) -> None:
    """They hear of it at the next tick."""
    heard = list[None]()
    bench.authorizer.subscribe(partial(heard.remove, None))
    bench.authorizer.subscribe(partial(heard.append, None))
    with pytest.raises(ValueError, match="not in list"):
        bench.change(lambda table: table.without_user("ada"))
    bench.authorizer.tick()
    assert [None] == heard


@pytest.mark.parametrize("hi", [b"a;\0", None])
@pytest.mark.parametrize("writes", [False, True])
def test_range_needs_the_right_up_to_its_end(bench: AuthBench, hi: bytes | None, writes: bool) -> None:
    """A range that begins inside the user's prefix and ends behind it is refused, for reading and for writing."""
    login, accesses = Login(ADDRESS, secret=bench.tokens["ada"]), {"reads": not writes, "writes": writes}
    bench.authorizer.require_range(login, "test", "default", b"a:", b"a;", **accesses)
    with pytest.raises(PermissionDenied, match=f"may not {'write' if writes else 'read'} all these keys"):
        bench.authorizer.require_range(login, "test", "default", b"a:", hi, **accesses)


@pytest.mark.parametrize("lifetimes_ms", [(2000, 1000), (1000, 2000)])
def test_token_ends_at_its_expiry(lifetimes_ms: tuple[int, int]) -> None:
    """That also holds for clients that signed in before, in either order, and subscribers hear of it."""
    clock = ManualClock()
    bench, heard = AuthBench(clock), list[None]()
    logins = [bench.add_user(f"u{ms}", "readonly", expires_ms=clock.wall_ms() + ms) for ms in lifetimes_ms]
    bench.authorizer.subscribe(lambda: heard.append(None))
    for step_ms, signed_in in ((999, 2), (1, 1), (999, 1), (1, 0)):
        clock.advance_ms(step_ms)
        bench.authorizer.tick()
        assert signed_in == sum(outcome(bench, login) != "UNAUTHENTICATED" for login in logins)
    assert 2 == len(heard)


def test_credentials_are_checked_while_access_control_is_off() -> None:
    """Right ones may do everything under their user's id, and so may none, but wrong ones are rejected."""
    bench = AuthBench(enabled=False)
    bench.add_user("ada")
    logins = [Login(ADDRESS, user="ada", secret=each) for each in (password_of("ada"), b"wrong")] + [Login(ADDRESS)]
    assert ["ada", "UNAUTHENTICATED", ""] == [outcome(bench, login) for login in logins]
    assert [(True, 2), (True, 0)] == [
        (each.all_keys, each.user_id) for each in (bench.authorizer.permissions(login, "test") for login in logins[::2])
    ]
    assert "ada" == outcome(bench, Login(ADDRESS, secret=bench.tokens["ada"]))
    for wrong in (
        Login(ADDRESS, secret=new_token()),
        *(Login(ADDRESS, user=name, secret=b"a") for name in ("b", "default")),
    ):
        assert "UNAUTHENTICATED" == outcome(bench, wrong)
    bench.change(lambda table: table.with_enabled(True))
    assert ["ada", "UNAUTHENTICATED", "UNAUTHENTICATED"] == [outcome(bench, login) for login in logins]
    assert not bench.authorizer.permissions(logins[0], "test").all_keys


def test_doubtful_table_admits_only_the_node_secret_and_a_look_at_the_status(bench: AuthBench) -> None:
    """An expired table still grants `monitor`; a missing one grants nothing, even if it said that access was open."""
    authorizer, secret = bench.authorizer, new_token("node")
    authorizer.set_node_secrets([token_digest(secret)])
    root, local = Login(ADDRESS, secret=bench.tokens["root"]), Login(ADDRESS, secret=secret)
    authorizer.set_table(authorizer.table, TableState.EXPIRED)
    assert ["UNAVAILABLE", "(node admin)"] == [outcome(bench, root), outcome(bench, local)]
    authorizer.require_privilege(root, "status", Privilege.MONITOR)
    with pytest.raises(PermissionDenied):
        authorizer.require_privilege(Login(ADDRESS, secret=bench.tokens["ada"]), "status", Privilege.MONITOR)
    with pytest.raises(Unavailable):
        authorizer.require_privilege(root, "drain", Privilege.OPERATE)
    authorizer.set_table(authorizer.table.with_enabled(False), TableState.MISSING)
    assert ["UNAVAILABLE", "UNAVAILABLE", "(node admin)"] == [outcome(bench, e) for e in (Login(ADDRESS), root, local)]
    with pytest.raises(Unavailable):
        authorizer.require_privilege(root, "status", Privilege.MONITOR)
    authorizer.set_node_secrets([])
    assert "UNAVAILABLE" == outcome(bench, local)


def test_a_node_without_a_cluster_judges_only_its_own_tokens(bench: AuthBench) -> None:
    """A user with a password, an API token or a certificate is told to try another node."""
    own, other = new_token(NODE_TOKEN_ID), new_token(NODE_TOKEN_ID)
    bench.authorizer.set_node_secrets([token_digest(own)])
    bench.authorizer.set_table(AuthTable(enabled=True), TableState.NO_CLUSTER)
    assert ["(node admin)", "UNAUTHENTICATED"] == [outcome(bench, Login(ADDRESS, secret=each)) for each in (own, other)]
    for login in (
        Login(ADDRESS, user="ada", secret=password_of("ada")),
        Login(ADDRESS, secret=bench.tokens["ada"]),
        Login(ADDRESS, certificate_names=("ada",)),
    ):
        with pytest.raises(Unavailable, match="not in a cluster") as raised:
            bench.authorizer.permissions(login, "test")
        assert isinstance(raised.value, NodeUnavailable)


def test_sign_ins_and_refusals_are_audited_once_and_without_secrets(bench: AuthBench) -> None:
    """A name that is no user's is left out, because it may be a password that was typed into the wrong field."""
    login = Login(ADDRESS, user="ada", secret=password_of("ada"))
    outcome(bench, login)
    bench.add_user("bob")
    with pytest.raises(PermissionDenied):
        bench.authorizer.require_range(login, "scan", "default", b"a:", b"secret key", reads=True, writes=False)
    outcome(bench, Login(ADDRESS, user="secret", secret=b"secret too"))
    lines = [json.loads(line) for line in bench.audit_lines]
    assert [
        ("sign_in", "ada", "password", "ok"),
        ("refusal", "ada", "scan", "PERMISSION_DENIED"),
        ("sign_in_failed", "", "password", "UNAUTHENTICATED"),
        ("refusal", "", "test", "UNAUTHENTICATED"),
    ] == [(line["event"], line["user"], line["action"], line["result"]) for line in lines]
    assert {ADDRESS} == {line["address"] for line in lines}
    assert not any(word in "".join(bench.audit_lines) + repr(login) for word in ("secret", "password of"))
