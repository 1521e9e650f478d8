"""A running node loads renewed certificates, ignores unusable ones, and warns before they expire."""

import asyncio
import ssl
from datetime import timedelta
from pathlib import Path

import pytest

from raftcache.clock import SystemClock
from raftcache.config.settings import TlsSection
from raftcache.server.system import tls_reload
from raftcache.server.system.dev_ca import create_authority, issue_node
from raftcache.server.system.tls_reload import CertificateReloader
from tests.framework.fakes.clock import ManualClock

TIMEOUT_SECONDS = 60
DAY_MS = 24 * 3600 * 1000


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """An authority with one node."""
    create_authority(tmp_path)
    issue_node(tmp_path, "n", days=50)
    return tmp_path


def settings(directory: Path) -> TlsSection:
    """All ports with the node's certificate."""
    pair, authority = (str(directory / "node-n.crt"), str(directory / "node-n.key")), str(directory / "ca.crt")
    return TlsSection(*pair, authority, "required")


class Watched:
    """Certificates that are watched, and what they report."""

    def __init__(self, directory: Path) -> None:
        self.certificates = CertificateReloader(settings(directory), SystemClock())
        self.reports: asyncio.Queue[tuple[str, dict[str, object]]] = asyncio.Queue()
        self.renewed = 0
        self.certificates.watch(self._on_renewed, lambda name, **fields: self.reports.put_nowait((name, fields)))

    def _on_renewed(self) -> None:
        self.renewed += 1

    async def until(self, name: str) -> dict[str, object]:
        """Waits for such a report, and returns its fields. Others may come before, as files are written one after the other."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                reported, fields = await self.reports.get()
                if reported == name:
                    return fields


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Files are looked at all the time."""
    monkeypatch.setattr(tls_reload, "POLL_SECONDS", 0.01)


async def test_renewed_files_are_loaded_and_unusable_ones_are_not(directory: Path) -> None:
    """A key without its certificate changes nothing but the log; the pair counts as soon as it is whole."""
    watched = Watched(directory)
    before, key = watched.certificates.ports["client"], (directory / "node-n.key").read_bytes()
    issue_node(directory, "n", days=50, force=True)
    new_key = (directory / "node-n.key").read_bytes()
    await watched.until("certificates_reloaded")
    assert 1 == watched.renewed
    renewed = watched.certificates.ports["client"]
    assert before != renewed
    assert new_key == renewed.private_key

    (directory / "node-n.key").write_bytes(key)
    assert "is not the key of" in str((await watched.until("certificates_unusable"))["reason"])
    assert renewed is watched.certificates.ports["client"]

    (directory / "node-n.key").write_bytes(new_key)
    await watched.until("certificates_reloaded")
    watched.certificates.stop()


async def test_the_admin_ports_context_follows_a_reload(directory: Path) -> None:
    """A server that keeps the context that it was started with presents the renewed certificate."""
    pair = directory / "node-n.crt", directory / "node-n.key"
    certificates = CertificateReloader(TlsSection(cert=f"admin={pair[0]}", key=str(pair[1])), SystemClock())
    renewed = asyncio.Event()
    certificates.watch(renewed.set, lambda name, **fields: None)
    dial = ssl.create_default_context(cafile=directory / "ca.crt")

    async def presents_the_file(port: int) -> bool:
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=dial)
        shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
        return ssl.PEM_cert_to_DER_cert(pair[0].read_text()) == bytes(shown)

    serving = asyncio.start_server(
        lambda _, writer: writer.transport.abort(), "127.0.0.1", 0, ssl=certificates.admin_context
    )
    async with await serving as server, asyncio.timeout(TIMEOUT_SECONDS):
        assert await presents_the_file(server.sockets[0].getsockname()[1])
        issue_node(directory, "n", force=True)
        await renewed.wait()
        assert await presents_the_file(server.sockets[0].getsockname()[1])
    certificates.stop()


async def test_files_are_read_when_asked_though_they_are_the_same(directory: Path) -> None:
    """SIGHUP causes a log line, so operators know that it was handled."""
    watched = Watched(directory)
    watched.certificates.reload()
    assert {"client_expires", "peer_expires", "admin_expires"} == set(await watched.until("certificates_reloaded"))
    watched.certificates.stop()


async def test_an_approaching_expiry_is_reported_while_the_node_runs(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Expiry is checked repeatedly and not only at the start, because a node runs for months."""
    monkeypatch.setattr(tls_reload, "POLLS_PER_REMINDER", 2)
    watched = Watched(directory)
    watched.certificates._clock = ManualClock(wall_ms=SystemClock().wall_ms() + 45 * DAY_MS)
    for _ in range(2):
        assert "expires in" in str((await watched.until("certificate_expires"))["reason"])
    watched.certificates.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("days", "words"), [(0, ""), (39, ""), (41, "expires in 8 days"), (49.5, "expires today"), (51, "has expired")]
)
def test_operators_are_warned_weeks_before_an_expiry(directory: Path, days: float, words: str) -> None:
    """In the last fifth of a certificate's validity, one warning names its file, although both ports use it."""
    clock = ManualClock(wall_ms=SystemClock().wall_ms() + int(days * DAY_MS))
    notices = CertificateReloader(settings(directory), clock).notices()
    found = notices["problems" if words == "has expired" else "notices"]
    assert (1 if words else 0) == len(found) == sum(map(len, notices.values()))
    for notice in found:
        assert words in notice
        assert str(directory / "node-n.crt") in notice


def test_an_authority_that_expires_first_is_what_counts(directory: Path) -> None:
    """The authority's expiry is reported if it comes first, since renewing the certificate alone would not help."""
    create_authority(directory, days=20, force=True)
    issue_node(directory, "n", days=50, force=True)
    expiries = CertificateReloader(settings(directory), SystemClock()).expiries
    assert {"client", "peer", "admin"} == set(expiries)
    for expiry in expiries.values():
        assert directory / "ca.crt" == expiry.path
        assert timedelta(days=21) > expiry.not_after - expiry.not_before
