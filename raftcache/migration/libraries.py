"""Copies function libraries, in either direction."""

from typing import Any

from raftcache.admin.v1 import auth_pb2
from raftcache.errors import InvalidRequest, PermissionDenied
from raftcache.migration.keys.collection_reader import by_name, is_unknown_command
from raftcache.migration.keys.namespace_commands import RunCommands
from raftcache.migration.report import MigrationReport
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.output import printable

LIST_LIBRARIES = [b"FUNCTION", b"LIST", b"WITHCODE"]
HIDDEN_UNKNOWN = "other users' private function libraries are left out, if there are any; only an admin can list them"


def code_by_name(listed: Any) -> dict[bytes, bytes]:
    """Returns the code of each library, given the reply to `LIST_LIBRARIES`. Raises: `CliError` if that is a refusal."""
    if isinstance(listed, Exception) and not is_unknown_command(listed):
        hint = "to skip them, specify a database in the URL"
        raise CliError(f"cannot list the function libraries: {listed}", hint=hint)
    return {
        each[b"library_name"]: each[b"library_code"]
        for each in map(by_name, listed if isinstance(listed, list) else ())
    }


def hidden_libraries(admin: AdminClient) -> dict[bytes, str] | None:
    """Returns the cluster's libraries that `LIST_LIBRARIES` omits because they are private to another user, each with a
    phrase that says so. It returns None if the caller may not list the users.
    """
    caller = admin.call_with_retries(auth_pb2.WhoAmIRequest()).user
    try:
        users = admin.read_all(auth_pb2.ListUsersRequest(), "users")
    except PermissionDenied:
        return None
    others = [user for user in users if user.name != caller]
    return {each.name.encode(): f"is private to the user {user.name}" for user in others for each in user.libraries}


def copy_library(code: bytes, run: RunCommands, report: MigrationReport) -> None:
    """Loads a function library through `run`, and counts it as copied or lost."""
    try:
        (reply,) = run([[b"FUNCTION", b"LOAD", b"REPLACE", code]])
    except (InvalidRequest, PermissionDenied) as error:
        reply = error
    if isinstance(reply, Exception):
        first_line = code[:80].partition(b"\n")[0]
        report.lose("library", f"rejected the function library {printable(first_line)}: {reply}")
    else:
        report.libraries += 1


def copy_libraries(listed: Any, run: RunCommands, report: MigrationReport) -> None:
    """Copies the function libraries in `listed`, the reply to `LIST_LIBRARIES`."""
    if isinstance(listed, Exception) and not is_unknown_command(listed):
        report.lose("library", f"left out the function libraries, which cannot be listed: {listed}")
    for library in listed if isinstance(listed, list) else ():
        copy_library(by_name(library)[b"library_code"], run, report)
