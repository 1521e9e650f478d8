"""The table of users, roles and tokens refuses bad changes, and travels with the cluster metadata in small patches."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from raftcache.auth.roles import Access, ChannelGrant, KeyGrant, Privilege, Role
from raftcache.auth.table import AuthTable, Token, User
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.patch import apply_patch, patch_between
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import UserId
from tests.framework.auth import prefix_role
from tests.framework.nodes.metadata import cluster

TABLE = (
    AuthTable()
    .with_role("app", prefix_role(b"\xff\0"))
    .with_new_user("root", roles=("admin",), password_hash="hash of root")
    .with_new_user("ada", roles=("app", "monitor"), password_hash="hash of ada", certificate_name="ada.example")
    .with_token("t1", Token("ada", "digest of t1", 0, 1000))
    .with_enabled(True)
)
Change = Callable[[AuthTable], AuthTable]


def changed(name: str, **fields: object) -> Change:
    return lambda table: table.with_changed_user(name, replace(table.user(name), **fields))


CHANGES: list[Change] = [
    lambda table: table.with_enabled(False),
    lambda table: table.with_new_user("bob@example.org", roles=("app",), password_hash="hash of bob"),
    changed("ada", roles=(), password_hashes=("old", "new")),
    lambda table: table.without_user("ada"),
    lambda table: table.with_role("app", Role(privileges=(Privilege.SCRIPTS,))),
    lambda table: table.without_role("app"),
    lambda table: table.with_token("t2", Token("root", "digest of t2", 2000, 3000)),
    lambda table: table.without_token("t1"),
]


@pytest.mark.parametrize("change", CHANGES)
def test_change_can_be_repeated_and_is_carried_by_a_patch(change: Change) -> None:
    """A second application returns the same object, and other nodes compute the same table from the patch."""
    table = change(TABLE)
    assert TABLE != table
    assert change(table) is table
    old, new = replace(cluster(), auth=TABLE), replace(cluster(), auth=table, epoch=2)
    assert new == apply_patch(old, patch_between(old, new), 2) == ClusterMetadata.decode(new.encode(), 2)
    assert table == AuthTable.decode(table.encode())


def test_patch_holds_only_what_changed() -> None:
    """With 2,000 users, adding one is a small patch, and a change elsewhere leaves the table the same object."""
    users = {f"user{number}": User(UserId(number), ("readonly",), ("h" * 97,)) for number in range(1, 2001)}
    old = replace(cluster(), auth=AuthTable(next_user_id=2001, users=users))
    assert len(patch_between(old, replace(old, auth=old.auth.with_new_user("ada")))) < 1000
    assert apply_patch(old, patch_between(old, replace(old, next_replica=99)), 2).auth is old.auth


@pytest.mark.parametrize(
    "change",
    [
        lambda table: table.without_user("root"),
        changed("root", roles=("operator",)),
        changed("root", password_hashes=()),
    ],
)
def test_last_administrator_stays(change: Change) -> None:
    """A token does not make an administrator, because it expires; a second one with a certificate does."""
    table = TABLE.with_new_user("bot", roles=("admin",)).with_token("t", Token("bot", "", 0, 1 << 50))
    with pytest.raises(PreconditionFailed, match="no administrator"):
        change(table)
    assert ["bot"] == change(changed("bot", certificate_name="bot")(table)).administrators()
    with pytest.raises(PreconditionFailed, match="auth user add"):
        change(table.with_enabled(False)).with_enabled(True)


def test_deleted_user_leaves_nothing_to_its_namesake() -> None:
    """Its tokens go with it, and a new user of that name has another id. A deleted role leaves its users too."""
    table = TABLE.without_user("ada").with_new_user("ada")
    assert ({}, 3) == (table.tokens, table.user("ada").id)
    assert ("monitor",) == TABLE.without_role("app").with_role("app", Role()).user("ada").roles


@pytest.mark.parametrize("name", ["", " ", "a b", "a:b", "a\n", "-a", "ä", "a\0", "(node admin)", "a" * 129, "a/b"])
def test_odd_names_are_refused(name: str) -> None:
    """The error says which names are allowed."""
    with pytest.raises(InvalidRequest, match="A-Z"):
        TABLE.with_new_user(name)
    with pytest.raises(InvalidRequest, match="A-Z"):
        TABLE.with_role(name, Role())


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda table: table.with_role("admin", Role()), "built in"),
        (lambda table: table.without_role("readonly"), "built in"),
        (lambda table: table.with_role("r", Role(privileges=(Privilege.ADMIN,))), "only the built-in"),
        (lambda table: table.with_role("r", Role((KeyGrant(Access.ADMIN, "a", b"p"),))), "whole namespace"),
        (lambda table: table.with_role("r", Role((KeyGrant(Access.READ, "a*b"),))), "neither a namespace name"),
        (lambda table: table.with_role("r", Role((KeyGrant(Access.READ, ""),))), "neither a namespace name"),
        (lambda table: table.with_role("r", Role(channels=(ChannelGrant(Access.ADMIN),))), "not administered"),
        (lambda table: table.with_role("r", prefix_role(bytes(449))), "448 bytes"),
        (lambda table: table.with_new_user("bob", roles=("missing",)), "no role 'missing'"),
        (lambda table: table.with_new_user("ada"), "already exists"),
        (lambda table: table.with_new_user("bob", certificate_name="ada.example"), "belongs to user ada"),
        (lambda table: table.with_token("t1", Token("root", "", 0, 1)), "same random id"),
        (lambda table: table.with_token("t", Token("nobody", "", 0, 1)), "no user"),
        (lambda table: table.with_token("t", Token("ada", "", 0, 1, "two\nlines")), "printable"),
        (changed("ada", password_hashes=("1", "2", "3")), "2 passwords already"),
        (changed("ada", password_hashes=("h" * (3 << 20),)), "3 MiB"),
    ],
)
def test_bad_change_is_refused_with_its_reason(change: Change, words: str) -> None:
    """Each rule of the table has its own message."""
    with pytest.raises((InvalidRequest, PreconditionFailed), match=words):
        change(TABLE)


def test_hashes_are_not_printed() -> None:
    """A table that ends up in a log or an assertion's message shows no hash."""
    assert "ada.example" in repr(TABLE)
    assert "hash of" not in repr(TABLE)
    assert "digest of" not in repr(TABLE)
