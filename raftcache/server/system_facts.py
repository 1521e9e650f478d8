"""Collects the `NodeFacts` about this machine for `raftcache doctor`, in a running node or before one starts.

A free-text setting leaves the node only if `REPORTED_TEXTS` lists it. So a secret setting that is added later is hidden
by default.
"""

import os
import platform
import shutil
import statistics
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftcache.clock import NS_PER_MS, Clock
from raftcache.config.load import section_fields, section_names
from raftcache.config.settings import Config, SettingType, setting_of
from raftcache.errors import Unavailable
from raftcache.node.admin.model import NodeExamination
from raftcache.node.node import Node
from raftcache.redis.lua.process import seccomp_problem
from raftcache.server.system import open_files
from raftcache.server.system.memory import MemoryMonitor, memory_reserve
from raftcache.server.system.process_count import usable_cores
from raftcache.server.system.tls_reload import CertificateReloader
from raftcache.telemetry.facts import NodeFacts
from raftcache.version import BUILD, VERSION

REPORTED_TEXTS = frozenset(
    {"node.name", "node.data_dir", "node.zone", "node.rack", "node.host"}
    | {"listen.advertise", "tls.cert", "tls.ca", "tls.client_auth", "tls.node_names", "redis.sentinel_masters"}
)
"""The free-text settings that hold no secrets, and may be reported."""
TRIAL_SYNCS = 9


class FactsCollector:
    """Collects the `NodeFacts` of this process and its host."""

    def __init__(self, config: Config, clock: Clock, memory: MemoryMonitor, certificates: CertificateReloader) -> None:
        self._config = config
        self._clock = clock
        self._memory = memory
        self._certificates = certificates

    def on_request(self, node: Node, metrics: Callable[[], bytes], with_metrics: bool) -> NodeExamination:
        """Serves `EXAMINE_NODE`, without writing to disk. Raises: `Unavailable`."""
        engine = node.require_engine()
        try:
            facts = self._collect(Path(self._config.node.data_dir).resolve())
        except OSError as error:
            raise Unavailable(f"it cannot inspect its machine: {error}") from error
        facts.sync_ms = engine.log.latency.current_ns() / NS_PER_MS
        facts.disk_accepts_writes = not engine.core.space_guard.disk_low
        facts.data_bytes = sum(replica.space.state_bytes for replica in engine.replicas.values())
        facts.read_wait_percent, facts.loop_faults_per_second = node.env.prefetcher.recent_load()
        others = [peer for peer in engine.metadata.nodes if peer != node.node]
        facts.unreachable = [str(peer) for peer in others if not node.network.connected(peer)]
        return NodeExamination(facts, metrics().decode() if with_metrics else "")

    def collect_before_start(self) -> NodeFacts:
        """Returns the facts while no node runs, and times fsyncs in or beside the data directory. Raises: `OSError`."""
        directory = Path(self._config.node.data_dir).resolve()
        if not directory.exists():
            directory = directory.parent
        facts, took_ns = self._collect(directory), []
        with tempfile.TemporaryFile(dir=directory) as file:
            for _ in range(TRIAL_SYNCS):
                began_ns = self._clock.monotonic_ns()
                os.pwrite(file.fileno(), bytes(4096), 0)
                os.fdatasync(file)
                took_ns.append(self._clock.monotonic_ns() - began_ns)
        facts.sync_ms = statistics.median(took_ns) / NS_PER_MS
        return facts

    def _collect(self, directory: Path) -> NodeFacts:
        """Returns the facts about this process, and about the disk that holds `directory`."""
        usage, notices = shutil.disk_usage(directory), self._certificates.notices()
        listen = self._config.listen
        return NodeFacts(
            version=VERSION,
            build=BUILD,
            python=platform.python_version(),
            kernel=platform.release(),
            cores=usable_cores(),
            wall_ms=self._clock.wall_ms(),
            settings=reported_settings(self._config),
            file_system=file_system_of(directory),
            disk_bytes=usage.total,
            disk_free_bytes=usage.free,
            files_max=open_files.raise_limit(),
            files_open=len(os.listdir("/proc/self/fd")),
            memory_limit_bytes=self._memory.limit_bytes,
            memory_free_bytes=self._memory.free_bytes(),
            memory_reserve_bytes=memory_reserve(self._memory.limit_bytes),
            certificates_end_ms=self._certificates.first_expiry_ms(),
            certificate_notices=notices["problems"] + notices["notices"],
            seccomp_problem=seccomp_problem() if listen.redis or listen.redis_cluster else "",
        )


def reported_settings(config: Config) -> dict[str, Any]:
    """Returns all settings by `section.key`. A free-text setting that may be secret and is not at its default is
    replaced by `<hidden>`.
    """
    found = {}
    for section in section_names():
        for key, item in section_fields(section).items():
            name, value = f"{section}.{key}", getattr(getattr(config, section), key)
            is_text = setting_of(item).kind in (SettingType.TEXT, SettingType.PER_PORT)
            hidden = is_text and name not in REPORTED_TEXTS and value != item.default
            found[name] = "<hidden>" if hidden else value
    return found


def file_system_of(directory: Path, mounts: Path = Path("/proc/self/mounts")) -> str:
    """Returns the type of the file system that holds `directory`, such as `ext4`, or `unknown`. If several mounts
    contain the directory, it uses the deepest mount point, and the latest mount there.
    """
    found, depth = "unknown", 0
    with suppress(OSError):
        for line in os.fsdecode(mounts.read_bytes()).splitlines():
            _, point, kind, *_ = line.split(" ")
            if len(point) >= depth and directory.is_relative_to(point.replace("\\040", " ")):
                found, depth = kind, len(point)
    return found
