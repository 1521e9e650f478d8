"""What a node knows of its settings and its machine. `raftcache doctor` judges it, and a support bundle holds it."""

import json
from dataclasses import dataclass, field, fields
from typing import Any


@dataclass(slots=True, kw_only=True)
class NodeFacts:
    """Free of secrets. A field that a later release adds needs a default."""

    version: str
    build: str
    python: str
    kernel: str
    cores: int
    wall_ms: int
    settings: dict[str, Any]
    """By `section.key`, in the unit of their names."""
    file_system: str
    disk_bytes: int
    disk_free_bytes: int
    sync_ms: float = 0.0
    """How long a durable write takes; 0 = not measured."""
    files_max: int
    files_open: int
    memory_limit_bytes: int
    memory_free_bytes: int
    memory_reserve_bytes: int
    certificates_end_ms: int = 0
    """When the first one expires; 0 without TLS."""
    certificate_notices: list[str] = field(default_factory=list)
    unreachable: list[str] = field(default_factory=list)
    """Ids of the nodes that it has no connection to."""

    @staticmethod
    def decode(text: str) -> "NodeFacts":
        """From JSON, without the fields of later releases."""
        known = {each.name for each in fields(NodeFacts)}
        return NodeFacts(**{name: value for name, value in json.loads(text).items() if name in known})
