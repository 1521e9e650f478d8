"""Checks a user's rights on the keys and the lock of a lease, which a request that gives only the lease's id does not name.

    KeepAlive, RevokeLease ──► read the lease ──► check the rights on what it holds ──► propose
    GetLease ────────────────► read the lease ──► leave out the keys that the user may not read
    ObserveLock ─────────────► wait, then read ─► check the right on the lock again

The state machine checks who owns a lease. That is not enough once rights are revoked: the owner could still hold a lock
for ever, or delete keys at a time of its choice. A lease that can no longer be renewed simply expires.

A lease without an owner was granted while access control was off. A user may use it who could have made it, by having
the rights on its key or lock and on all attached keys. For everybody else it does not exist.

A keep-alive must not wait while its shard applies a large call, but a linearizable read does. So if that read is slow,
the rights are checked on the keys that the lease has in a replica's applied state. The rights themselves are current.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, Unavailable, WrongShard
from raftcache.gateway.caller import Peer
from raftcache.gateway.gateway import Gateway
from raftcache.model.ids import NO_USER
from raftcache.shard.request import CallbackSink, Consistency, Reply, ReplySink, Request
from raftcache.statemachine.model.results import LeaseResult
from raftcache.statemachine.operations import (
    GetLease,
    KeepAlive,
    LeaseOperation,
    LeaseScope,
    ObserveLock,
    Operation,
    Requester,
    RevokeLease,
)
from raftcache.statemachine.tables.lease_terms import LEASE_TERMS, LeaseTerms

SLOW_READ_NS: Final = 100 * NS_PER_MS
"""How long a keep-alive waits for a linearizable read of its lease, before it tries a stale one."""


def needs_lease_check(operation: Operation) -> bool:
    """Returns whether an operation that passed `Gateway.admit` also needs a `CheckedLeaseRequest`. That is so for:

    - an `ObserveLock` that may wait;
    - an operation that names a lease by id, unless its user may read and write all keys.
    """
    if isinstance(operation, ObserveLock):
        return operation.wait_ms > 0
    return isinstance(operation, (KeepAlive, RevokeLease, GetLease)) and operation.requester.scope is LeaseScope.OWN


class CheckedLeaseRequest:
    """One client's request on a lease or lock. The lease or lock must be read before the client's rights can be
    checked. The reply, which may be a refusal, goes to `sink`. `method` names the request for the audit log.
    """

    def __init__(self, gateway: Gateway, peer: Peer, method: str, request: Request, sink: ReplySink) -> None:
        self._gateway = gateway
        self._peer = peer
        self._method = method
        self._request = request
        self._sink = sink

    def start(self) -> None:
        """Submits the read that the check needs: a `GetLease`, or the request itself if that is an `ObserveLock`."""
        deadline_ns, slow_ns = self._request.deadline_ns, self._gateway.clock.monotonic_ns() + SLOW_READ_NS
        if isinstance(self._request.operation, KeepAlive) and slow_ns < deadline_ns:
            self._read(Consistency.LINEARIZABLE, slow_ns, self._on_quick_read)
        else:
            self._read(Consistency.LINEARIZABLE, deadline_ns, self._on_read)

    def _read(self, consistency: Consistency, deadline_ns: int, then: Callable[[Reply], None]) -> None:
        read = request = self._request
        operation = request.operation
        if isinstance(operation, (KeepAlive, RevokeLease, GetLease)):
            get = GetLease(operation.lease, Requester(operation.requester.user, LeaseScope.UNOWNED))
            read = Request(request.token, get, request.slot, deadline_ns, traceparent=request.traceparent)
            read.consistency = consistency
        self._gateway.node.submit([read], CallbackSink(then))

    def _on_quick_read(self, reply: Reply) -> None:
        if isinstance(reply.result, RaftCacheError) and not isinstance(reply.result, WrongShard):
            self._read(Consistency.STALE, self._request.deadline_ns, self._on_stale_read)
        else:
            self._on_read(reply)

    def _on_stale_read(self, reply: Reply) -> None:
        """Uses a stale read only if it has found a lease with an owner. Its replica may not know the lease yet, and
        taking over a lease needs the rights on all of its current keys.
        """
        found = reply.result
        if isinstance(found, LeaseResult) and found.lease and LEASE_TERMS.decode(found.terms).owner != NO_USER:
            self._on_read(reply)
        else:
            self._read(Consistency.LINEARIZABLE, self._request.deadline_ns, self._on_read)

    def _on_read(self, reply: Reply) -> None:
        """Passes the read's reply to `_decide`, after a password check if access control was switched on meanwhile."""
        self._gateway.authorizer.when_ready(self._peer.login, partial(self._decide, reply))

    def _decide(self, reply: Reply) -> None:
        """Serves the request as far as the client's rights on the lease or lock in `reply` allow."""
        operation, found = self._request.operation, reply.result
        assert isinstance(operation, LeaseOperation), type(operation)
        try:
            self._gateway.authorize(self._peer, self._method, operation)
            if isinstance(found, LeaseResult) and operation.writes():
                self._check_write(operation, found)
                self._gateway.node.submit([self._request], self._sink)
                return
            if isinstance(found, WrongShard):
                # To a write in a session it would say that no attempt took effect, which a read cannot know.
                raise Unavailable(f"the lease could not be read: {found.message}")
            if isinstance(found, LeaseResult):
                reply.result = self._visible_part(found)
        except RaftCacheError as refusal:
            reply = Reply(reply.token, refusal)
        self._sink.deliver([reply])

    def _check_write(self, operation: LeaseOperation, found: LeaseResult) -> None:
        """Checks that the user may renew or revoke the lease `found`. If the lease has no owner and the user could have
        created it, the `LeaseScope` of `operation` is widened to allow it.

        Raises: `PermissionDenied` if the user owns the lease, but may no longer write one of its keys. Renewing a claim
        to a lock also needs the rights on that lock.
        """
        if not found.lease:
            return
        terms = LEASE_TERMS.decode(found.terms)
        if terms.owner == NO_USER:
            if self._could_have_made(found, terms):
                operation.set_requester(Requester(operation.requester.user, LeaseScope.UNOWNED))
            return
        if terms.is_claim and isinstance(operation, KeepAlive):
            self._require(terms.namespace, terms.key, reads=True)
        for position, key in enumerate(found.keys):
            self._require(found.namespaces[position], key, reads=False)

    def _visible_part(self, found: LeaseResult) -> LeaseResult:
        """Returns the lease without the keys that the user may not read, or nothing if the user may not use it."""
        if not found.lease:
            return found
        terms = LEASE_TERMS.decode(found.terms)
        if terms.owner == NO_USER and not self._could_have_made(found, terms):
            return LeaseResult(found.revision, 0, 0, 0, [])
        visible = LeaseResult(found.revision, found.lease, found.granted_ms, found.left_ms, [])
        for position, key in enumerate(found.keys):
            if self._may(found.namespaces[position], key, reads=True, writes=False):
                visible.keys.append(key)
                visible.namespaces.append(found.namespaces[position])
        return visible

    def _could_have_made(self, found: LeaseResult, terms: LeaseTerms) -> bool:
        """Returns whether the user has the rights to create a lease with these `terms` and the keys of `found`."""
        for position, key in enumerate(found.keys):
            if not self._may(found.namespaces[position], key, reads=False, writes=True):
                return False
        return self._may(terms.namespace, terms.key, reads=terms.is_claim, writes=True)

    def _may(self, namespace: int, key: bytes, *, reads: bool, writes: bool) -> bool:
        permissions = self._gateway.authorizer.permissions(self._peer.login, self._method)
        allowed = permissions.in_namespace(self._gateway.routes.namespace_name(namespace))
        return (not reads or allowed.readable.contains(key)) and (not writes or allowed.writable.contains(key))

    def _require(self, namespace: int, key: bytes, *, reads: bool) -> None:
        """Raises `PermissionDenied` unless the user may write `key` in `namespace`, and read it if `reads`."""
        name = self._gateway.routes.namespace_name(namespace)
        self._gateway.authorizer.require_key(self._peer.login, self._method, name, key, reads=reads, writes=True)
