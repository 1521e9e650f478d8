"""A restore never leaves a cluster more open than it was, or than the backup was."""

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from raftcache.auth.restore import decode_saved_table, merge_saved_table
from raftcache.auth.roles import Access, Role
from raftcache.auth.table import AuthTable, Token
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import NODE_ADMIN
from tests.framework.auth import FAR_FUTURE_MS, prefix_role

SAVED = (
    AuthTable()
    .with_role("shop", prefix_role(b"shop:"))
    .with_new_user("root", roles=("admin",), password_hash="old hash of root")
    .with_new_user("ada", roles=("shop",), password_hash="hash of ada", certificate_name="ada.example")
    .with_new_user("deleted")
    .without_user("deleted")
    .with_token("r", Token("root", "digest of r", 0, FAR_FUTURE_MS))
    .with_token("a", Token("ada", "digest of a", 0, FAR_FUTURE_MS))
    .with_enabled(True)
)


def closed_with(admin: str) -> AuthTable:
    return AuthTable().with_new_user(admin, roles=("admin",), password_hash="new hash").with_enabled(True)


def merged(own: AuthTable, saved: AuthTable = SAVED, *, always_enabled: bool = False) -> AuthTable:
    return merge_saved_table(own, saved, always_enabled=always_enabled)[0]


@pytest.mark.parametrize("enabled", [True, False])
def test_a_cluster_without_users_gets_exactly_the_saved_table(enabled: bool) -> None:
    """Users, ids, roles, tokens and the switch come back unchanged."""
    saved = SAVED.with_enabled(enabled)
    assert (saved, []) == merge_saved_table(AuthTable(), decode_saved_table(saved.encode()), always_enabled=False)


def test_the_restoring_administrator_stays_and_no_id_is_used_twice() -> None:
    """A user of both sides keeps its new password and id, and the others get ids that this cluster never gave out."""
    own = closed_with("root").with_new_user("gone").without_user("gone")
    table, notes = merge_saved_table(own, SAVED, always_enabled=False)
    assert (own.users["root"], SAVED.tokens, True) == (table.users["root"], table.tokens, table.enabled)
    assert own.next_user_id <= table.users["ada"].id < table.next_user_id
    assert ["root"] == [note.rpartition(": ")[2] for note in notes]


def test_a_saved_token_does_not_get_the_rights_of_a_namesake() -> None:
    """The token of a user who was limited to a prefix is left out if that name is an administrator's here."""
    table, notes = merge_saved_table(closed_with("ada"), SAVED, always_enabled=False)
    assert ["r"] == list(table.tokens)
    assert notes[-1].endswith("tokens are not restored: ada")


@pytest.mark.parametrize("saved", [AuthTable(), SAVED.with_enabled(False)])
def test_an_open_backup_neither_opens_a_closed_cluster_nor_adds_users_to_it(saved: AuthTable) -> None:
    """Anybody may have added them, and that holds too if the nodes are closed only by their settings."""
    own = closed_with("boss")
    assert own == merged(own, saved)
    assert AuthTable() == merged(AuthTable(), saved, always_enabled=True)


@pytest.mark.parametrize(
    ("own", "reason"),
    [
        (closed_with("intruder").with_enabled(False), "anybody may have added .*intruder"),
        (closed_with("boss").with_role("shop", prefix_role(b"")), "different permissions .*shop"),
        (closed_with("boss").with_new_user("eve", certificate_name="ada.example"), "certificates .*eve"),
        (replace(closed_with("boss"), next_user_id=NODE_ADMIN), "too many"),
    ],
)
def test_tables_that_would_give_somebody_more_rights_are_refused(own: AuthTable, reason: str) -> None:
    """The message names what is in the way."""
    with pytest.raises(PreconditionFailed, match=reason):
        merged(own)


def test_an_equal_role_is_no_conflict() -> None:
    """A role that was defined again in the same way is shared, and the cluster's other roles stay."""
    own = closed_with("boss").with_role("shop", SAVED.roles["shop"]).with_role("other", Role())
    assert {"shop", "other"} == merged(own).roles.keys()


@pytest.mark.parametrize(
    "damage",
    [
        dict.clear,
        lambda table: table.pop("enabled"),
        lambda table: table.pop("users"),
        lambda table: table.pop("roles"),
        lambda table: table.update(next_user_id=2),
        lambda table: table["users"]["ada"].update(id=1),
        lambda table: table["users"]["ada"].update(id=0),
        lambda table: table["users"]["ada"].update(roles="hash of ada"),
    ],
)
def test_a_table_with_missing_or_contradictory_parts_is_refused(damage: Callable[[Any], object]) -> None:
    """It never counts as a table with access control off, and the error quotes no hash."""
    damage(table := json.loads(SAVED.encode()))
    with pytest.raises(InvalidRequest) as refusal:
        decode_saved_table(json.dumps(table, separators=(",", ":")).encode())
    assert "hash" not in refusal.value.message


def test_an_old_role_keeps_the_right_to_flush_unless_the_cluster_defines_it_without() -> None:
    """A role of the same name here may take that right away, but cannot add it."""
    old = SAVED.with_role("all", prefix_role(b""))
    flushing = prefix_role(b"", Access.READ, Access.WRITE, Access.FLUSH)
    restored = decode_saved_table(old.encode().replace(b',"rights_version":1', b""))
    assert (old, SAVED.roles | {"all": flushing}) == (decode_saved_table(old.encode()), restored.roles)
    assert old.roles == merged(AuthTable().with_role("all", prefix_role(b"")), restored).roles
    with pytest.raises(PreconditionFailed, match="different permissions"):
        merged(AuthTable().with_role("all", flushing), old)
