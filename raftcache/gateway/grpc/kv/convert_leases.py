"""Converts the lease and lock operations from protobuf requests, and their results to protobuf responses."""

from collections.abc import Callable
from typing import Any, Final

from raftcache.statemachine.model.lease_records import token_of
from raftcache.statemachine.model.results import LeaseResult, LockResult, RevokeLeaseResult
from raftcache.statemachine.operations import (
    GetLease,
    GrantLease,
    KeepAlive,
    Lock,
    ObserveLock,
    Operation,
    RevokeLease,
)
from raftcache.v1 import lease_pb2


def _fill_grant(message: lease_pb2.GrantLeaseResponse, _: Operation, result: LeaseResult) -> None:
    message.lease = result.lease


def _fill_keep_alive(message: lease_pb2.KeepAliveResponse, _: Operation, result: LeaseResult) -> None:
    message.ttl_ms = result.granted_ms


def _fill_revoke(message: lease_pb2.RevokeLeaseResponse, _: Operation, result: RevokeLeaseResult) -> None:
    message.found = result.found


def _fill_lease(message: lease_pb2.GetLeaseResponse, _: Operation, result: LeaseResult) -> None:
    message.ttl_ms, message.granted_ttl_ms = result.left_ms, result.granted_ms
    message.keys.extend(result.keys)


def _fill_lock(
    message: lease_pb2.LockResponse | lease_pb2.ObserveLockResponse, _: Operation, result: LockResult
) -> None:
    message.lease = result.claim
    if result.holder:
        holder = message.holder
        holder.token, holder.lease = token_of(result.holder), result.holder
        holder.value, holder.waiting = result.value, result.waiting
        if result.claim == result.holder:
            message.token = holder.token


LEASE_CONVERSIONS: Final[list[tuple[type[Operation], Callable[[Any], Operation], Callable[[Any, Any, Any], None]]]] = [
    (GrantLease, lambda request: GrantLease(request.key, request.ttl_ms), _fill_grant),
    (KeepAlive, lambda request: KeepAlive(request.lease), _fill_keep_alive),
    (RevokeLease, lambda request: RevokeLease(request.lease), _fill_revoke),
    (GetLease, lambda request: GetLease(request.lease), _fill_lease),
    (
        Lock,
        lambda request: Lock(request.name, request.ttl_ms, request.value, request.if_free),
        _fill_lock,
    ),
    (
        ObserveLock,
        lambda request: ObserveLock(request.name, request.lease, request.wait_ms, request.known_token),
        _fill_lock,
    ),
]
"""The arguments of `convert.Converter` for each operation on leases or locks."""
