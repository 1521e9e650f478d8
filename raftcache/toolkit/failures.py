"""Maps the errors of the client and the cluster to exit codes and hints.

Rules of this file:
- One table maps an error's reason to an exit code. But an indefinite error of a *write* is always `UNKNOWN`, so that a
  script never retries on a guess.
- An error has a hint here if the remedy involves this command line, which the error's own message cannot know.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeVar

from raftcache import errors
from raftcache.toolkit.exits import CliError, ExitCode

EXIT_CODES: dict[str, ExitCode] = {
    "INTERNAL": ExitCode.FAILURE,
    "INVALID_REQUEST": ExitCode.USAGE,
    "CONFIG": ExitCode.USAGE,
    "NOT_LEADER": ExitCode.UNAVAILABLE,
    "WRONG_SHARD": ExitCode.UNAVAILABLE,
    "UNAVAILABLE": ExitCode.UNAVAILABLE,
    "RECALL_PENDING": ExitCode.UNAVAILABLE,
    "OVERLOADED": ExitCode.UNAVAILABLE,
    "STORAGE_FULL": ExitCode.UNAVAILABLE,
    "DEADLINE_EXPIRED": ExitCode.UNAVAILABLE,
    "DEADLINE_EXCEEDED": ExitCode.UNAVAILABLE,
    "PRECONDITION_FAILED": ExitCode.PRECONDITION,
    "CONDITION_FAILED": ExitCode.PRECONDITION,
    "WRONG_TYPE": ExitCode.PRECONDITION,
    "FENCED": ExitCode.PRECONDITION,
    "LOCK_HELD": ExitCode.PRECONDITION,
    "LEASE_EXPIRED": ExitCode.NOT_FOUND,
    "QUOTA_EXCEEDED": ExitCode.PRECONDITION,
    "NAMESPACE_NOT_FOUND": ExitCode.USAGE,
    "NAMESPACE_CHANGED": ExitCode.UNAVAILABLE,
    "UNAUTHENTICATED": ExitCode.PERMISSION,
    "PERMISSION_DENIED": ExitCode.PERMISSION,
    "OUTCOME_UNKNOWN": ExitCode.UNKNOWN,
    "AMBIGUOUS_RESULT": ExitCode.UNKNOWN,
}
"""The exit code for each error reason. An error whose reason is missing gets the code of its nearest base class."""

_TIMEOUT_HINT = "`raftcache status` shows what is wrong; --timeout allows more time"
_UNKNOWN_OUTCOME_HINT = "the write may have happened, or may still happen: read the key before you retry"

HINTS: dict[str, str] = {
    "NOT_LEADER": "an election is in progress; `raftcache status` shows the leaders",
    "OVERLOADED": "the node is overloaded: send fewer concurrent requests, or try again in a moment",
    "STORAGE_FULL": "an operator must free some space; reads still work",
    "DEADLINE_EXPIRED": _TIMEOUT_HINT,
    "DEADLINE_EXCEEDED": _TIMEOUT_HINT,
    "UNAUTHENTICATED": (
        "log in with `raftcache auth login`, or use --user or --token-file for a single command\n"
        "--tls-cert and --tls-key specify your certificate, and --tls-ca the CA of the nodes' certificates\n"
        "if no administrator's password is known, use `--token-file DATA/admin.token` on a node's own host"
    ),
    "PERMISSION_DENIED": "`raftcache auth whoami` shows your roles; an administrator can grant more with `raftcache auth user grant`",
}

TOO_LARGE = (errors.ValueTooLarge, errors.BatchTooLarge)
"""The errors with which a node refuses a single value that exceeds `limits.value_bytes_max`. `BatchTooLarge` means that
the value exceeds even the limit on a whole request.
"""
TOO_LARGE_HINT = (
    "a value can be up to 16MiB if every node has 1GiB of memory and no node has lowered limits.value_bytes_max"
)

_Value = TypeVar("_Value")


def exit_code_of(error: errors.RaftCacheError, *, writes: bool = False) -> ExitCode:
    """Returns the exit code for `error`. `writes` says whether the command may have changed something."""
    if writes and not error.definite:
        return ExitCode.UNKNOWN
    return _lookup_by_class(EXIT_CODES, error, ExitCode.FAILURE)


def to_cli_error(error: errors.RaftCacheError, *, writes: bool = False) -> CliError:
    """Returns `error` with an exit code and a hint. `writes` says whether the command may have changed something."""
    code = exit_code_of(error, writes=writes)
    hint = (
        _UNKNOWN_OUTCOME_HINT if code is ExitCode.UNKNOWN else _lookup_by_class(HINTS, error, "") or _limit_hint(error)
    )
    others = "".join(f"also {other}\n" for other in error.metadata.get("others", "").splitlines())
    return CliError(error.message, code=code, hint=others + hint)


@contextmanager
def translate_errors(*, writes: bool) -> Iterator[None]:
    """Turns a `RaftCacheError` of the block into a `CliError`. `writes` says whether the block may change anything."""
    try:
        yield
    except errors.RaftCacheError as error:
        raise to_cli_error(error, writes=writes) from error


def _limit_hint(error: errors.RaftCacheError) -> str:
    """Returns a hint such as "the limit is 1MiB" if `error` is about a size limit, and otherwise ""."""
    setting, limit = (error.metadata.get(name, "") for name in ("setting", "limit"))
    if not setting.endswith("_bytes_max") or not limit.isdecimal():
        return ""
    from raftcache.config.load import public_fields
    from raftcache.config.quantities import format_size

    is_internal = setting.removeprefix("limits.") not in public_fields()["limits"]
    name = "the limit" if is_internal else setting
    return f"{name} is {format_size(int(limit))}"


def _lookup_by_class(table: dict[str, _Value], error: errors.RaftCacheError, otherwise: _Value) -> _Value:
    """Looks up the error's `reason` in `table`, and then those of its base classes. The default is `otherwise`."""
    for cls in type(error).__mro__:
        if issubclass(cls, errors.RaftCacheError) and cls.reason in table:
            return table[cls.reason]
    return otherwise
