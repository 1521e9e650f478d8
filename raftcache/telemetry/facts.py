"""What a node reports about its settings and its machine. `raftcache doctor` checks it, and a support bundle includes
it.
"""

import json
from dataclasses import dataclass, field, fields
from typing import Any


@dataclass(slots=True, kw_only=True)
class NodeFacts:
    """One node's report. It holds no secrets. A field that a later release adds needs a default."""

    version: str
    build: str
    python: str
    kernel: str
    cores: int
    wall_ms: int
    settings: dict[str, Any]
    """All settings by `section.key`, each in the unit that its name gives."""
    file_system: str
    disk_bytes: int
    disk_free_bytes: int
    sync_ms: float = 0.0
    """How long a write with fsync takes, in milliseconds; 0 if it was not measured."""
    disk_accepts_writes: bool = False
    """Whether the node runs, and has disk space for writes. Free pages in its databases count too."""
    data_bytes: int = 0
    """The size of the records of all replicas."""
    read_wait_percent: int = 0
    """The share of the last half minute in which some work waited for pages from the disk."""
    loop_faults_per_second: int = 0
    """How often the event loop itself waited for a page in that time."""
    files_max: int
    files_open: int
    memory_limit_bytes: int
    memory_free_bytes: int
    memory_reserve_bytes: int
    certificates_end_ms: int = 0
    """The earliest expiry of the node's certificates, in milliseconds since 1970; 0 without TLS."""
    certificate_notices: list[str] = field(default_factory=list)
    seccomp_problem: str = ""
    """Why the processes that run Lua scripts cannot be confined, or "" if they can or the node has no Redis port."""
    unreachable: list[str] = field(default_factory=list)
    """The ids of the cluster's nodes that this node has no connection to."""

    @staticmethod
    def decode(text: str) -> "NodeFacts":
        """Parses a report from JSON, and ignores fields that later releases have added."""
        known = {each.name for each in fields(NodeFacts)}
        return NodeFacts(**{name: value for name, value in json.loads(text).items() if name in known})
