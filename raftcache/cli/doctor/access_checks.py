"""The checks of access control in `raftcache doctor`.

A support bundle includes their results, so they name no user and no token.
"""

from collections.abc import Iterator

from raftcache.admin.v1 import auth_pb2
from raftcache.cli.doctor.checks import OK, WARNING, CheckResult
from raftcache.errors import RaftCacheError
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.output import format_timestamp, plural

EXPIRES_SOON_MS = 14 * 86_400_000
"""A token gets a warning once its remaining time is below both this limit and a tenth of its lifetime."""


def check_access_control(admin: AdminClient, now_ms: int) -> list[CheckResult]:
    """Fetches the state of access control and the tokens, and returns the warnings about them, or one "ok" result."""
    try:
        status = admin.query(auth_pb2.GetAuthStatusRequest())
    except (CliError, RaftCacheError) as error:
        return [CheckResult("access", WARNING, f"not examined: {error.message}", "see `raftcache auth status`")]
    # Listing tokens needs the catalog, and `status` reports it if that does not respond.
    is_current = all(node.table == "current" for node in status.nodes if node.alive)
    return access_results(status, list(_tokens(admin)) if status.tokens and is_current else [], now_ms)


def _tokens(admin: AdminClient) -> Iterator[auth_pb2.Token]:
    """Yields the tokens that the caller may list. It stops early if the cluster does not respond."""
    request = auth_pb2.ListTokensRequest()
    while True:
        try:
            page = admin.query(request)
        except (CliError, RaftCacheError):
            return
        yield from page.tokens
        if not page.next:
            return
        request.after = page.next


def access_results(
    status: auth_pb2.GetAuthStatusResponse, tokens: list[auth_pb2.Token], now_ms: int
) -> list[CheckResult]:
    """Returns the warnings about access control and expiring tokens, or one "ok" result. `now_ms` is Unix time."""
    found = []
    if not status.enabled and status.users:
        text = f"access control is off, although there {'is a user' if status.users == 1 else 'are users'}"
        found.append(CheckResult("access", WARNING, text, "`raftcache auth enable`"))
    if status.enabled and not status.administrators:
        text = "no administrator has a password or certificate"
        found.append(CheckResult("access", WARNING, text, "add one, with the token in a node's DATA_DIR/admin.token"))
    if status.enabled and (plain := [node.name for node in status.nodes if node.plain_peer_port]):
        text = "anyone who can reach the peer port has access without credentials"
        found.append(CheckResult("access", WARNING, text, "set tls.cert, tls.key and tls.ca", plain))
    ends_ms = [
        token.expires_ms
        for token in tokens
        if 0 < token.expires_ms - now_ms < min(EXPIRES_SOON_MS, (token.expires_ms - token.created_ms) // 10)
    ]
    if ends_ms:
        text = f"{plural(len(ends_ms), 'token')} will expire soon, the first at {format_timestamp(min(ends_ms))[:16]}"
        found.append(CheckResult("access", WARNING, text, "replace them; `raftcache auth token list` shows which"))
    summary = f"on; {plural(status.users, 'user')}" if status.enabled else "off: every client has full access"
    return found or [CheckResult("access", OK, summary)]
