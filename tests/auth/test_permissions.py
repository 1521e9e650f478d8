"""Merged rights agree with the plain definition: a key is allowed if it begins with a granted prefix."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.auth.permissions import Permissions, PrefixSet
from raftcache.auth.roles import BUILTIN_ROLES, Access, KeyGrant, Role
from raftcache.errors import InvalidRequest
from raftcache.model.ids import UserId

ALPHABET = (0x00, 0x01, 0x02, 0xFE, 0xFF)
KEYS = sorted(bytes(key) for length in range(4) for key in product(ALPHABET, repeat=length))
short_keys = st.lists(st.sampled_from((0x00, 0x01, 0xFE, 0xFF)), max_size=2).map(bytes)


@pytest.mark.slow
@given(st.lists(short_keys, max_size=5), short_keys, st.none() | short_keys)
def test_prefix_set_agrees_with_startswith(prefixes: list[bytes], lo: bytes, hi: bytes | None) -> None:
    """Membership, intersection and coverage are exact, also for nested and adjacent prefixes and those ending in 0xff."""
    allowed, found = tuple(prefixes), PrefixSet(prefixes)
    assert [key for key in KEYS if key.startswith(allowed)] == [key for key in KEYS if found.contains(key)]
    in_range = [key for key in KEYS if lo <= key and (hi is None or key < hi)]
    parts = found.intersect(lo, hi)
    in_parts = [key for start, end in parts for key in KEYS if start <= key and (end is None or key < end)]
    assert [key for key in in_range if key.startswith(allowed)] == in_parts
    assert all(key.startswith(allowed) for key in [lo, *in_range]) == found.covers(lo, hi)


def test_prefix_that_ends_in_0xff_covers_nothing_beyond_itself() -> None:
    """The end of `a\\xff` is `b`, and a range without an end is covered only by a prefix of nothing but 0xff."""
    found = PrefixSet([b"a\xff"])
    assert [(b"a\xff", b"b")] == found.ranges
    assert [True, False, False] == [found.covers(b"a\xff", hi) for hi in (b"b", b"b\0", None)]
    assert PrefixSet([b"\xff\xff"]).covers(b"\xff\xff", None)


def test_grants_apply_to_their_namespaces_and_accesses_only() -> None:
    """Write does not include read, admin includes both, and only a name that ends in `*` matches other names."""
    grants = (KeyGrant(Access.WRITE, "logs", b"a"), KeyGrant(Access.READ, "redis-*"), KeyGrant(Access.ADMIN, "mine"))
    permissions = Permissions("ada", UserId(1), Role(grants))
    found = {
        name: (each.readable.contains(b"ab"), each.writable.contains(b"ab"), each.admin)
        for name in ("logs", "logs2", "redis-3", "redis", "mine", "")
        for each in [permissions.in_namespace(name)]
    }
    nothing = (False, False, False)
    assert {
        "logs": (False, True, False),
        "logs2": nothing,
        "redis-3": (True, False, False),
        "redis": nothing,
        "mine": (True, True, True),
        "": nothing,
    } == found
    assert not permissions.all_keys


def test_check_of_keys_is_not_skipped_for_a_user_who_lacks_one_access() -> None:
    """The right to write all keys and read some is not enough, and neither is the reverse."""
    for whole, partly in ((Access.WRITE, Access.READ), (Access.READ, Access.WRITE)):
        assert not Permissions("ada", UserId(1), Role((KeyGrant(whole, "*"), KeyGrant(partly, "*", b"a")))).all_keys


def test_only_admin_and_readwrite_skip_the_check_of_keys() -> None:
    """The other built-in roles write no key, and only `readonly` reads any."""
    permissions = {name: Permissions("ada", UserId(1), role) for name, role in BUILTIN_ROLES.items()}
    assert {"admin", "readwrite"} == {name for name, each in permissions.items() if each.all_keys}
    assert {"admin", "readwrite"} == {
        name for name, each in permissions.items() if each.in_namespace("x").writable.ranges
    }
    readers = {name for name, each in permissions.items() if each.in_namespace("x").readable.ranges}
    assert {"admin", "readwrite", "readonly"} == readers


@pytest.mark.parametrize("suffix", [".restoring-0123abcd", ".converting-0123abcd", ".replaced-0123abcd", ".old"])
@pytest.mark.parametrize("stem", ["shop", "shop.old"])
def test_rights_on_a_reserved_name_follow_from_its_base_name(stem: str, suffix: str) -> None:
    """A copy that is still being filled is for administrators alone. A grant on the name itself is refused."""
    name = stem + suffix

    def allows(access: Access, pattern: str, namespace: str = name) -> bool:
        return Permissions("ada", UserId(1), Role((KeyGrant(access, pattern),))).in_namespace(namespace).any_key

    assert ["shop", "sh*"] == [each for each in ("shop", "sh*", "shop.*", name) if allows(Access.ADMIN, each)]
    assert ("ing-" not in suffix) == allows(Access.WRITE, "shop")
    assert [False, True] == [allows(Access.READ, each, f"{name}x") for each in ("shop", "shop.*")]
    with pytest.raises(InvalidRequest, match="permissions of shop:"):
        Role((KeyGrant(Access.READ, name),)).check()
