"""Keeps other writers out of a cluster that is a follower's destination. `catalog/seals.py` has the server's side."""

import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftcache.catalog.seals import SEAL_SECONDS
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import PermissionDenied, RaftCacheError
from raftcache.formats.feature_level import MIGRATIONS
from raftcache.migration.keys.namespace_commands import Command, is_outage
from raftcache.toolkit import signals
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import note_if_possible

RENEW_SECONDS = 4.0
LAPSE_WAIT_NS = 4 * SEAL_SECONDS * NS_PER_SECOND
"""How long to wait for the seal of a killed follower to lapse. Each new leader of the catalog counts its time afresh."""

Call = Callable[[Command], Any]
"""Runs one command in the cluster, and returns its reply, which may be an exception."""


class SealHolder:
    """A seal on `namespaces`, or without any on all Redis databases and the function libraries.

    A thread renews it through `call_in_background`, which must have a connection of its own. The methods raise
    `CliError`, and what `call` raises.
    """

    def __init__(self, namespaces: list[str], call: Call, call_in_background: Call) -> None:
        self._id = secrets.token_hex(8).encode()
        self._generation = 0
        self._namespaces = [name.encode() for name in namespaces]
        self._call = call
        self._call_in_background = call_in_background
        self._is_taken = False
        self._released = threading.Event()

    @property
    def writer(self) -> str:
        """The token with which admin calls pass the seal. A Redis connection needs none after `take` or `confirm`."""
        return f"{self._id.decode()}:{self._generation}"

    def check_allowed(self) -> None:
        """Raises `CliError` if the user or the cluster cannot take a seal. It changes nothing."""
        try:
            reply = self._call([b"MIGRATION", b"RENEW", self._id, b"0"])
        except RaftCacheError as error:
            if is_outage(error):
                raise
            reply = error
        if isinstance(reply, PermissionDenied) or getattr(reply, "status_code", "") == "NOPERM":
            hint = "to keep other writers out of the destination, you need the role admin there"
            raise CliError(f"cannot follow: {reply}", code=ExitCode.PERMISSION, hint=hint)
        if isinstance(reply, Exception):
            hint = f"the destination needs feature level {MIGRATIONS}: upgrade it with `raftcache cluster upgrade`"
            raise CliError(f"cannot follow: {reply}", code=ExitCode.PRECONDITION, hint=hint)

    def take(self) -> None:
        """Seals the destination. If it has another seal, this waits a while for that one to lapse."""
        now_ns = SystemClock().monotonic_ns
        give_up_ns, has_waited, self._is_taken = now_ns() + LAPSE_WAIT_NS, False, True
        while not self._run(b"SEAL", *self._namespaces):
            if now_ns() > give_up_ns:
                hint = "stop the other `raftcache import --follow` or `export --follow`, and start again"
                raise CliError("another follower is writing to the destination", code=ExitCode.PRECONDITION, hint=hint)
            if not has_waited:
                note_if_possible(
                    "the destination belongs to another follower; if that was killed, this usually takes 30 s"
                )
            has_waited = True
            signals.sleep(1)
        threading.Thread(target=self._renew, name="seal", daemon=True).start()

    def confirm(self, *, disowns_earlier_writes: bool = False) -> None:
        """Raises `CliError` unless the seal has held ever since `take`.

        With `disowns_earlier_writes`, a write that some node still holds can no longer take effect afterwards.
        """
        self._generation += disowns_earlier_writes
        if not self._run(b"RENEW", b"%d" % self._generation):
            raise CliError(
                "the destination has not heard from this command for 30 s, and has accepted other writes since",
                hint="start again, unless applications already use the destination",
            )

    def release(self) -> None:
        """Lets other clients write again."""
        self._released.set()
        if self._is_taken:
            self._run(b"RELEASE")
            self._is_taken = False

    def close(self) -> None:
        """Ends the seal after a failure, with one attempt. Otherwise it lapses."""
        self._released.set()
        if self._is_taken:
            with suppress(CliError, RaftCacheError):
                self._call_in_background([b"MIGRATION", b"RELEASE", self._id])

    def _run(self, action: bytes, *arguments: bytes) -> bool:
        reply = self._call([b"MIGRATION", action, self._id, *arguments])
        if isinstance(reply, Exception):
            raise CliError(f"the destination has rejected MIGRATION {action.decode()}: {reply}")
        return bool(reply)

    def _renew(self) -> None:
        while not self._released.wait(RENEW_SECONDS):
            with suppress(CliError, RaftCacheError):  # The next write notices a lapse.
                self._call_in_background([b"MIGRATION", b"RENEW", self._id, b"0"])
