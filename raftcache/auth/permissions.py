"""The rights of one user, merged from all its roles into a form in which a check costs one binary search."""

from bisect import bisect_right
from typing import Final

from raftcache.auth.roles import Access, Privilege, Role
from raftcache.model.ids import UserId, base_name, cut_name, is_temporary
from raftcache.model.key_range import KeyRange, prefix_end

NAMESPACES_CACHED_MAX: Final = 128
"""The most namespaces for which a user's merged rights are cached. A cluster has at most half as many, but clients can
also name namespaces that do not exist.
"""


class PrefixSet:
    """The set of all keys, or channel names, that begin with any of some prefixes."""

    def __init__(self, prefixes: list[bytes]) -> None:
        self.prefixes = prefixes
        self.everything: bool = b"" in prefixes
        """Whether the set holds every key."""
        self.ranges: list[KeyRange] = []
        """The set as ascending ranges, of which no two overlap or touch."""
        for prefix in sorted(prefixes):
            end = prefix_end(prefix)
            if self.ranges and not _ends_before(self.ranges[-1][1], prefix):
                lo, hi = self.ranges[-1]
                self.ranges[-1] = (lo, None if hi is None or end is None else max(hi, end))
            else:
                self.ranges.append((prefix, end))
        self._starts: list[bytes] = [each[0] for each in self.ranges]
        self._shortest: bytes | None = min(prefixes, key=len, default=None)
        """The shortest prefix, which `contains` tries first. That saves the search in most sets, which have one prefix.
        """

    def contains(self, key: bytes) -> bool:
        """Returns whether `key` begins with one of the prefixes."""
        shortest = self._shortest
        if shortest is not None and key.startswith(shortest):
            return True
        at = self._last_starting_at_or_before(key)
        if at < 0:
            return False
        hi = self.ranges[at][1]
        return hi is None or key < hi

    def covers(self, lo: bytes, hi: bytes | None) -> bool:
        """Returns whether `lo` and all of `[lo, hi)` are in the set. A `hi` of None means no upper bound."""
        if not self.contains(lo):
            return False
        end = self.ranges[self._last_starting_at_or_before(lo)][1]
        return end is None or (hi is not None and hi <= end)

    def covers_prefix(self, prefix: bytes) -> bool:
        """Returns whether every key that begins with `prefix` is in the set."""
        return self.covers(prefix, prefix_end(prefix))

    def intersect(self, lo: bytes, hi: bytes | None) -> list[KeyRange]:
        """Returns the parts of the range `[lo, hi)` that are in the set, as ascending ranges that are not empty."""
        parts: list[KeyRange] = []
        for start, end in self.ranges:
            first = max(lo, start)
            last = end if hi is None else hi if end is None else min(hi, end)
            if last is None or first < last:
                parts.append((first, last))
        return parts

    def _last_starting_at_or_before(self, key: bytes) -> int:
        """Returns the position in `ranges` of the last range that does not start after `key`, or -1 if all do."""
        return bisect_right(self._starts, key) - 1


def _ends_before(hi: bytes | None, key: bytes) -> bool:
    """Returns whether a range with the exclusive upper bound `hi` ends before `key`, without touching it."""
    return hi is not None and hi < key


class NamespacePermissions:
    """What one user may do in one namespace."""

    def __init__(self, rights: Role, namespace: str) -> None:
        base = base_name(namespace)
        matching = [grant for grant in rights.keys if grant.matches(base)]
        if is_temporary(namespace):
            matching = [grant for grant in matching if grant.access is Access.ADMIN]
        grants = [grant for grant in matching if grant.access is not Access.FLUSH]
        self.readable = PrefixSet([grant.prefix for grant in grants if grant.access is not Access.WRITE])
        self.writable = PrefixSet([grant.prefix for grant in grants if grant.access is not Access.READ])
        self.any_key: bool = bool(grants)
        """Whether the user may read or write at least one key of the namespace."""
        self.admin: bool = any(grant.access is Access.ADMIN for grant in grants)
        """Whether the user may create, change and drop the namespace."""
        self.flush_granted: bool = any(grant.access in (Access.FLUSH, Access.ADMIN) for grant in matching)
        self.forbidden_flush: str = forbidden_flush(namespace, self.writable, granted=self.flush_granted)


def forbidden_flush(namespace: str, writable: PrefixSet, *, granted: bool) -> str:
    """Returns "" if a user may flush the namespace, and otherwise words that complete "user NAME may not ..."."""
    if not writable.everything:
        return f"write all keys in namespace '{namespace}'"
    advice = f"raftcache auth role grant ROLE --flush --namespace {base_name(namespace)}"
    return "" if granted else f"flush namespace '{namespace}' (`{advice}`)"


class Permissions:
    """Everything that one user may do, as of one version of the cluster's users and roles. It never changes."""

    def __init__(self, user: str, user_id: UserId, rights: Role, like: "Permissions | None" = None) -> None:
        """Builds the user's permissions from `rights`. If `like` is given, it must have the same rights, and its lookup
        tables are shared instead of built again.
        """
        self.user = user
        """The user's name, or "" for a client that has named no user while access control is off."""
        self.user_id = user_id
        self.rights = rights
        """The grants and privileges of all the user's roles together."""
        self.is_admin: bool = Privilege.ADMIN in rights.privileges
        self.subscribable: PrefixSet = _channels(rights, Access.READ) if like is None else like.subscribable
        """The pub/sub channels to which the user may subscribe."""
        self.publishable: PrefixSet = _channels(rights, Access.WRITE) if like is None else like.publishable
        """The pub/sub channels to which the user may publish."""
        self.all_keys: bool = _grants_all_keys(rights) if like is None else like.all_keys
        """Whether the user may read and write every key of every namespace but the temporary ones."""
        self._namespaces: dict[str, NamespacePermissions] = {} if like is None else like._namespaces

    def has(self, privilege: Privilege) -> bool:
        """Returns whether one of the user's roles grants `privilege`."""
        return privilege in self.rights.privileges

    def needs_check(self, name: str) -> bool:
        """Returns whether some key of the namespace may be forbidden, so that the caller must ask `in_namespace`."""
        return not self.all_keys or "." in name  # Every temporary name has a dot.

    def may_use(self, name: str) -> bool:
        """Returns whether the user may read or write some key of the namespace. `name` may have any length."""
        return not self.needs_check(name) or self.in_namespace(cut_name(name)).any_key

    def in_namespace(self, name: str) -> NamespacePermissions:
        """Returns what the user may do in the namespace with this name, which need not exist."""
        found = self._namespaces.get(name)
        if found is None:
            if len(self._namespaces) >= NAMESPACES_CACHED_MAX:
                self._namespaces.clear()
            found = NamespacePermissions(self.rights, name)
            self._namespaces[name] = found
        return found


def _channels(rights: Role, access: Access) -> PrefixSet:
    return PrefixSet([grant.prefix for grant in rights.channels if grant.access is access])


def _grants_all_keys(rights: Role) -> bool:
    # Only grants for all namespaces match a name that no namespace can have.
    everywhere = NamespacePermissions(rights, "")
    return everywhere.readable.everything and everywhere.writable.everything
