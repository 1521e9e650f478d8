"""The libraries of Lua functions that Redis clients have loaded, as the cluster metadata and backups hold them.

A library is *shared*, or belongs to one user. A user sees the shared ones and its own, which hide shared ones of the
same name. Only administrators change shared libraries. So no other user can supply code that runs with another's rights.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Final

from msgspec import Meta

from raftcache.auth.table import AuthTable
from raftcache.errors import InvalidRequest
from raftcache.flow_control.shares import allowance
from raftcache.formats.struct_format import U32, JsonFormat

SHARED: Final = 0
"""The `Library.owner` of a shared library."""
LIBRARIES_BYTES_MAX: Final = 2 << 20
"""The size of the shared libraries, and of all others together. Every node holds them, and encodes them in one step."""
USER_BYTES_MAX: Final = LIBRARIES_BYTES_MAX // 4
"""The size of one user's own libraries."""
FUNCTION_BYTES: Final = 1024
"""What each function counts for in these sizes, which bounds their number."""
NAME_PATTERN: Final = r"^[A-Za-z0-9_]{1,1024}\Z"
"""What the name of a library or function must match."""

_Name = Annotated[str, Meta(pattern=NAME_PATTERN)]

_DELETE_ADVICE: Final = ": FUNCTION DELETE frees space"


@dataclass(slots=True, frozen=True)
class LibraryFunction:
    """A function as its library has registered it."""

    name: _Name
    description: bytes | None
    flags: tuple[str, ...]


@dataclass(slots=True, frozen=True)
class Library:
    """One library. Backups store it, so a field must never be renamed, and a new field needs a default."""

    owner: U32
    """The id of its user, or `SHARED`."""
    name: _Name
    source: bytes
    """The text as it was loaded, beginning with a line such as `#!lua name=jobs`."""
    sha1: Annotated[str, Meta(pattern=r"^[0-9a-f]{40}\Z")]
    functions: tuple[LibraryFunction, ...]

    def __post_init__(self) -> None:
        if b"\n" not in self.source:
            raise ValueError("a library has no first line")

    @property
    def key(self) -> str:
        return library_key(self.owner, self.name)

    @property
    def size(self) -> int:
        """The bytes that it counts for."""
        functions = [FUNCTION_BYTES + len(each.name) + len(each.description or b"") for each in self.functions]
        return len(self.source) + sum(functions)


SAVED_LIBRARIES: Final = JsonFormat("the function libraries of a backup", list[Library], InvalidRequest)


def library_key(owner: int, name: str) -> str:
    return f"{owner}/{name}"


def visible_libraries(libraries: dict[str, Library], user: int) -> dict[str, Library]:
    """Returns the libraries that the user with this id sees, by name."""
    return {each.name: each for owner in (SHARED, user) for each in libraries.values() if each.owner == owner}


def without_orphans(libraries: dict[str, Library], auth: AuthTable) -> dict[str, Library]:
    """Returns `libraries` without those of deleted users."""
    owners = {SHARED, *[user.id for user in auth.users.values()]}
    return {key: each for key, each in libraries.items() if each.owner in owners or each.owner >= auth.next_user_id}


def bytes_of_owner(libraries: dict[str, Library], owner: int) -> int:
    return sum([each.size for each in libraries.values() if each.owner == owner])


def check_sizes(libraries: dict[str, Library], owner: int, *, earlier_bytes: int) -> None:
    """Raises `InvalidRequest` if the libraries of `owner` exceed a limit. A user's share shrinks when other users load
    libraries, so the user may always keep the `earlier_bytes` that it had before this change.
    """
    size = bytes_of_owner(libraries, owner)
    if owner == SHARED:
        if size > LIBRARIES_BYTES_MAX:
            raise too_large("of all administrators", advice=_DELETE_ADVICE)
        return
    if size > USER_BYTES_MAX:
        raise too_large("of a user who is no administrator", USER_BYTES_MAX, advice=_DELETE_ADVICE)
    of_others = sum([each.size for each in libraries.values() if each.owner not in (SHARED, owner)])
    # `is_admin` only leaves out the reserve for administrators, whose libraries have a separate limit.
    share = max(earlier_bytes, allowance(LIBRARIES_BYTES_MAX, of_others, owner, is_admin=True))
    if size > share:
        raise InvalidRequest(
            f"the libraries of other users leave you {share} bytes, and yours would take {size}{_DELETE_ADVICE}, "
            "and an administrator can delete the libraries of others with `raftcache auth user unload`"
        )


def too_large(whose: str, bytes_max: int = LIBRARIES_BYTES_MAX, *, advice: str = "") -> InvalidRequest:
    """Returns the error for libraries beyond a limit."""
    return InvalidRequest(
        f"the libraries {whose} may take {bytes_max} bytes, of which a function takes {FUNCTION_BYTES}{advice}"
    )


def restored_libraries(
    libraries: Sequence[Library], *, saved: AuthTable, own: AuthTable, merged: AuthTable
) -> dict[str, Library]:
    """Returns the `libraries` of a backup with the ids that their owners, the users in `saved`, have in `merged`. It
    leaves out those of users who were not restored, also if the cluster's `own` users include one of the same name.
    """
    restored = merged.users.keys() - own.users.keys()
    ids = {SHARED: SHARED} | {user.id: merged.users[name].id for name, user in saved.users.items() if name in restored}
    kept = [replace(each, owner=ids[each.owner]) for each in libraries if each.owner in ids]
    return {each.key: each for each in kept}
