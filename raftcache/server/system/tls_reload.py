"""Loads the TLS certificates of a node's ports at its start, and again when their files change or on SIGHUP.

Rules of this file:
- Unusable files are reported and change nothing: the node keeps its current certificates.
- Changed files are read once they have stayed the same for one poll, because certificate and key are written one after
  the other.
- A separate thread polls the files, and nothing waits for it, so a hanging disk delays neither the node nor its
  shutdown.
"""

import asyncio
import itertools
import os
import ssl
import threading
from collections.abc import Callable
from datetime import UTC, datetime

from raftcache.clock import Clock
from raftcache.config.settings import REDIS_PORTS, TlsSection
from raftcache.errors import ConfigError
from raftcache.net.tls import CertificateExpiry, ClientPortTls, PeerTls, first_to_expire
from raftcache.server.system.tls_files import load_node_tls, tls_files
from raftcache.transport.local_node import ReportEvent, ignore_report

POLL_SECONDS = 2.0
"""The time between two polls of the certificate files. A poll is at most fifteen calls of stat(2)."""
POLLS_PER_REMINDER = int(24 * 3600 / POLL_SECONDS)
"""The number of polls in a day. A certificate that is about to expire is logged once a day."""

_Stamp = tuple[tuple[int, int, int], ...]


class _ReloadedContext(ssl.SSLContext):
    """Delegates each new connection to `current`, so that a reload reaches servers whose context cannot change."""

    current: ssl.SSLContext

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        """Creates the TLS state of a new connection with the newest certificates. The event loop calls it."""
        return self.current.wrap_bio(incoming, outgoing, server_side, server_hostname, session)


class CertificateReloader:
    """Holds the current TLS configuration of all ports of a node, and reloads it when the files change."""

    def __init__(self, tls: TlsSection, clock: Clock) -> None:
        """Loads the files that `tls` names. Changes are noticed only after `watch`. Raises: `ConfigError`."""
        self.ports: dict[str, ClientPortTls] = {}
        """The TLS configuration of each client or admin port that uses TLS, by the port's name in `[listen]`."""
        self.peer: PeerTls | None = None
        """The contexts for connections between nodes, or None if those have no TLS."""
        self._files = tls_files(tls)
        self.admin_context = _ReloadedContext(ssl.PROTOCOL_TLS_SERVER) if "admin" in self._files else None
        """The TLS context for the admin port's server, which follows reloads by itself; None for plain HTTP."""
        self.expiries: dict[str, CertificateExpiry] = {}
        """The first certificate to expire on each port. Redis ports that share those of `client` are left out."""
        self._settings = tls
        self._clock = clock
        self._report: ReportEvent = ignore_report
        self._reload_requested = threading.Event()
        self._stopped = False
        self._tried = self._seen = self._stamp_files()
        self._read()

    def notices(self) -> dict[str, list[str]]:
        """Returns messages for operators: under `notices` for certificates that expire soon, and under `problems` for
        those that have expired. A node with an expired certificate keeps its connections but gets no new ones.
        """
        now = datetime.fromtimestamp(self._clock.wall_ms() / 1000, tz=UTC)
        found: dict[str, list[str]] = {"notices": [], "problems": []}
        # Several ports may have one certificate.
        for expiry in dict.fromkeys(self.expiries.values()):
            if notice := expiry.warning(now):
                found["notices" if now < expiry.not_after else "problems"].append(notice)
        return found

    def first_expiry_ms(self) -> int:
        """Returns when the first certificate expires, in milliseconds since 1970; 0 without TLS."""
        return min((int(expiry.not_after.timestamp() * 1000) for expiry in self.expiries.values()), default=0)

    def watch(self, on_renewed: Callable[[], None], report: ReportEvent) -> None:
        """Starts polling the files. `on_renewed` runs on the event loop after each reload, and `report` gets events."""
        self._report = report
        if self.expiries:
            self._warn_of_expiry()
            loop = asyncio.get_running_loop()
            threading.Thread(
                target=self._watch, args=(loop, on_renewed), name="raftcache-certificates", daemon=True
            ).start()

    def reload(self) -> None:
        """Makes the polling thread read the files now, whether or not they have changed."""
        self._reload_requested.set()

    def stop(self) -> None:
        """Tells the polling thread to exit, without waiting for it."""
        self._stopped = True
        self._reload_requested.set()

    def _watch(self, loop: asyncio.AbstractEventLoop, on_renewed: Callable[[], None]) -> None:
        """Polls the files in a thread until `stop`, and reloads them on a change or on request."""
        polls = 0
        while True:
            asked = self._reload_requested.wait(POLL_SECONDS)
            if self._stopped:
                return
            self._reload_requested.clear()
            polls += 1
            if polls % POLLS_PER_REMINDER == 0:
                loop.call_soon_threadsafe(self._warn_of_expiry)
            before, self._seen = self._seen, self._stamp_files()
            if asked or self._tried != self._seen == before:
                self._tried = self._seen
                loop.call_soon_threadsafe(self._on_read, self._try_read(), on_renewed)

    def _try_read(self) -> str:
        """Reloads the files. Returns the error message if they are unusable, otherwise an empty string."""
        try:
            self._read()
        except ConfigError as error:
            return error.message
        return ""

    def _on_read(self, problem: str, on_renewed: Callable[[], None]) -> None:
        """Reports the outcome of a reload, on the event loop. `problem` is empty if it succeeded."""
        if self._stopped:
            return
        if problem:
            self._report("certificates_unusable", reason=problem)
            return
        on_renewed()
        ends = {f"{port}_expires": f"{expiry.not_after:%Y-%m-%d %H:%M} UTC" for port, expiry in self.expiries.items()}
        self._report("certificates_reloaded", **ends)
        self._warn_of_expiry()

    def _warn_of_expiry(self) -> None:
        for notice in itertools.chain(*self.notices().values()):
            self._report("certificate_expires", reason=notice)

    def _read(self) -> None:
        """Loads the certificates of all ports; if any fails, none is replaced. Raises: `ConfigError`."""
        loaded = load_node_tls(self._settings)
        expiries = {
            port: first_to_expire(files)
            for port, files in self._files.items()
            if port not in REDIS_PORTS or files != self._files.get("client")
        }
        if self.admin_context is not None:
            self.admin_context.current = loaded.ports["admin"].context()
        self.ports, self.peer, self.expiries = loaded.ports, loaded.peer, expiries

    def _stamp_files(self) -> _Stamp:
        """Returns the modification time, size and inode of every TLS file. The result also changes when a symlink to
        their directory is swapped, as Kubernetes does.
        """
        return tuple(_stamp(path) for files in self._files.values() for path in files.paths)


def _stamp(path: os.PathLike[str]) -> tuple[int, int, int]:
    """Returns a file's modification time, size and inode, or zeros if it is missing."""
    try:
        facts = os.stat(path)
    except OSError:
        return 0, 0, 0
    return facts.st_mtime_ns, facts.st_size, facts.st_ino
