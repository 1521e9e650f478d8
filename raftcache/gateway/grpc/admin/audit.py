"""Records the admin calls that change something in the audit log, without their secrets, keys and values. Those that
take a namespace away also become events.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from raftcache.auth.audit import AuditKind
from raftcache.auth.hashing import TOKEN_PREFIX, token_id_of
from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import OutcomeUnknown, RaftCacheError
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.admin.rules import Audit
from raftcache.node.admin.auth.caller import AdminCaller

ELEMENTS_MAX: Final = 32
"""The most elements of a repeated field that the audit log shows. It is enough for all roles of a user."""
_REMOVAL_EVENTS: Final = {"DropNamespace": "namespace_dropped", "ReplaceNamespace": "namespace_replaced"}


class CallAuditor:
    """Writes those calls of one admin method to the audit log that its `Audit` value selects."""

    def __init__(self, audit: Audit, clock: Clock) -> None:
        self._audit = audit
        self._clock = clock
        self._minute = 0
        self._recorded: set[tuple[str, str, str]] = set()
        """The user, backup and result of the calls that were recorded in the minute `_minute`."""

    @contextmanager
    def recording(self, caller: AdminCaller, request: Message) -> Iterator[None]:
        """Records how an admin call ends: as `OUTCOME_UNKNOWN` if it is cancelled, or its error is indefinite."""
        # The call may delete its own user.
        user, result = caller.verified_user, OutcomeUnknown.reason
        try:
            yield
            result = "ok"
        except RaftCacheError as error:
            result = error.reason if error.definite else result
            raise
        finally:
            if detail := self._detail(user, request, result):
                caller.authorizer.audit.record(
                    AuditKind.CHANGE,
                    user=user,
                    address=caller.login.address,
                    action=caller.action,
                    result=result,
                    detail=detail,
                )

    def _detail(self, user: str, request: Any, result: str) -> str:
        """Returns what the audit log says of the request, or "" if the call is not to be recorded."""
        if self._audit is not Audit.PER_BACKUP:
            return describe_request(request) if self._audit is Audit.ALWAYS else ""
        minute = self._clock.monotonic_ns() // (60 * NS_PER_SECOND)
        if minute != self._minute or len(self._recorded) >= 1_000:
            self._minute, self._recorded = minute, set()
        detail = f"{{backup={getattr(request, 'of', request).backup}}}"
        if (user, detail, result) in self._recorded:
            return ""
        self._recorded.add((user, detail, result))
        return detail


@contextmanager
def reporting_removal(gateway: Gateway, caller: AdminCaller, request: Any) -> Iterator[None]:
    """Wraps one admin call, and records an event if it has dropped or replaced a namespace, or may have done so."""
    method = caller.action.removeprefix("admin.")
    if method not in _REMOVAL_EVENTS:
        yield
        return
    began_ms, epoch, may_have_changed = gateway.clock.wall_ms(), gateway.routes.namespaces_epoch(), True
    try:
        yield
        may_have_changed = gateway.routes.namespaces_epoch() != epoch
    except RaftCacheError as error:
        may_have_changed = not error.definite
        raise
    finally:
        if may_have_changed:
            event = _REMOVAL_EVENTS[method]
            gateway.report_removal(event, caller.login, command=method, namespace=request.name, began_ms=began_ms)


def describe_request(request: Message) -> str:
    """Returns the fields of an admin request as one line, such as `{name=ada roles=[admin] password=<hidden>}`.

    Fields of type `bytes` are hidden, because passwords, tokens, keys and values have that type. The prefix of a grant
    is the exception.
    """
    parts = []
    for field, value in request.ListFields():
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            text = str(dict(list(value.items())[:ELEMENTS_MAX]))
        elif field.is_repeated:
            text = f"[{' '.join(_describe_value(field, each) for each in value[:ELEMENTS_MAX])}]"
        else:
            text = _describe_value(field, value)
        parts.append(f"{field.name}={text}")
    return f"{{{' '.join(parts)}}}"


def _describe_value(field: FieldDescriptor, value: Any) -> str:
    """Returns one value of a request's `field` as text, without any secret."""
    if isinstance(value, Message):
        return describe_request(value)
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return str(field.enum_type.values_by_number[value].name)
    if isinstance(value, bytes) and field.name == "prefix":
        return repr(value)[1:]
    if isinstance(value, bytes) and field.name == "secret":
        return f"<token {token_id_of(value)[:12]}>"
    # A token may have been pasted where its id belongs.
    return "<hidden>" if isinstance(value, bytes) or TOKEN_PREFIX.decode() in str(value) else str(value)
