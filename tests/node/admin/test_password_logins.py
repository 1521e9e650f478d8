"""The logins that were made with a password end with it, and service tokens do not."""

from dataclasses import replace
from typing import Any

import pytest

from raftcache.admin.v1 import auth_pb2
from raftcache.auth.login import Login
from raftcache.auth.restore import decode_saved_table, merge_saved_table
from raftcache.auth.table import AuthTable
from raftcache.errors import Unauthenticated
from raftcache.node.admin.auth.table_updater import AuthTableUpdater
from tests.framework.auth import cheap_hash
from tests.framework.nodes.auth_cluster import NODE_SECRET, AuthCluster, by_password, by_token

ROOT, ADA = by_password("root"), by_password("ada")
NEW = b"a new password"


@pytest.fixture
def one(monkeypatch: pytest.MonkeyPatch) -> AuthCluster:
    cluster = AuthCluster(monkeypatch, 1)
    cluster.enable()
    cluster.add_user("ada", "readonly")
    return cluster


def token(cluster: AuthCluster, login: Login, **fields: Any) -> Login:
    return by_token(cluster.call("CreateToken", login, **fields).secret)


def log_in(cluster: AuthCluster, login: Login) -> Login:
    """Makes the call of `raftcache auth login`, as every release words it."""
    return token(cluster, login, description="raftcache auth login on laptop")


def change_password(cluster: AuthCluster, user: str, action: str, password: bytes = b"") -> list[str]:
    """Changes the passwords of `user`, and returns the warnings."""
    value = auth_pb2.PasswordAction.Value(f"PASSWORD_ACTION_{action}")
    response = cluster.call("ChangePassword", by_token(NODE_SECRET), user=user, action=value, password=password)
    return list(response.change.warnings)


def works(cluster: AuthCluster, *logins: Login) -> list[bool]:
    results = []
    for login in logins:
        try:
            results.append(bool(cluster.call("WhoAmI", login).user))
        except Unauthenticated:
            results.append(False)
    return results


@pytest.mark.parametrize("level", [2, 3])
def test_replaced_password_ends_its_logins_and_their_own_tokens(
    one: AuthCluster, monkeypatch: pytest.MonkeyPatch, level: int
) -> None:
    """Service tokens and other users' logins remain, and level 2 stores no new field."""
    monkeypatch.setattr(AuthTableUpdater, "feature_level", level)
    login = log_in(one, ROOT)
    child = token(one, login, description="innocent")
    ended = [login, child, token(one, child, user="root")]
    service = token(one, ROOT)
    kept = [service, token(one, service), token(one, login, user="ada")]
    of_ada = [log_in(one, ADA), token(one, ADA)]
    assert (level == 3) == (b"password_id" in one.table.encode())
    warnings = change_password(one, "root", "SET", NEW)
    assert [False] * 3 + [True] * 5 == works(one, *ended, *kept, *of_ada)
    assert ("old password: 3" in warnings[0], "not revoked: 2" in warnings[1]) == (True, True)
    change_password(one, "ada", "REMOVE_ALL")
    assert [True] * 3 + [False] * 2 == works(one, *kept, *of_ada)


def test_rotation_ends_only_the_logins_of_the_removed_password(one: AuthCluster) -> None:
    """Adding a password ends nothing, and neither does setting the same one again."""
    old, service = log_in(one, ADA), token(one, ROOT, user="ada")
    assert [] == change_password(one, "ada", "SET", ADA.secret) + change_password(one, "ada", "ADD", NEW)
    new = log_in(one, by_password("ada", NEW))
    assert [True, True, True] == works(one, old, new, service)
    change_password(one, "ada", "REMOVE_OLD")
    assert [False, True, True] == works(one, old, new, service)


def test_login_of_an_older_release_ends_with_any_password(one: AuthCluster) -> None:
    """It does not record its password, and neither does a token that it makes after the upgrade."""
    stored = log_in(one, ROOT)
    one.set_table(one.table.without_password_ids())
    assert b"password_id" not in one.table.encode()
    child = token(one, stored)
    change_password(one, "root", "ADD", NEW)
    assert [True, True] == works(one, stored, child)
    change_password(one, "root", "REMOVE_OLD")
    assert [False, False] == works(one, stored, child)


def test_login_made_while_access_control_is_off_ends_too(one: AuthCluster) -> None:
    """The password was checked, so the token is bound to it."""
    one.call("DisableAuth", ROOT)
    login = log_in(one, ADA)
    assert [True] == works(one, login)
    change_password(one, "ada", "SET", NEW)
    assert [False] == works(one, login)


@pytest.mark.parametrize("with_ids", [True, False])
def test_restore_brings_no_login_without_its_password(one: AuthCluster, with_ids: bool) -> None:
    """A user who has another password in the cluster gets only its service tokens back."""
    _, service, of_ada = log_in(one, ROOT), token(one, ROOT), token(one, ADA)
    saved = decode_saved_table((one.table if with_ids else one.table.without_password_ids()).encode())
    own = AuthTable().with_new_user("root", roles=("admin",), password_hash=cheap_hash(NEW)).with_enabled(True)
    merged, notes = merge_saved_table(own, saved, always_enabled=False)
    assert {service.token_id, of_ada.token_id} == merged.tokens.keys()
    assert "saved passwords" in notes[-1]
    changed = merged.with_changed_user("ada", replace(merged.user("ada"), password_hashes=()))
    assert {service.token_id} == changed.tokens.keys()
