"""The settings of a node: what they are (`settings`), where they come from (`load`), how they are shown (`show`)."""

from raftcache.config.load import load, parse_assignment
from raftcache.config.settings import (
    FRAME_OVERHEAD_BYTES,
    KEY_BYTES_CEILING,
    OPERATION_OVERHEAD_BYTES,
    VALUE_BYTES_CEILING,
    Config,
    GrpcSection,
    LimitsSection,
    ListenSection,
    LogSection,
    NodeSection,
    RaftSection,
    StorageSection,
    TelemetrySection,
    TlsSection,
)
from raftcache.config.show import default, diff, effective, sample
from raftcache.config.validation import check, is_loopback, is_wildcard, violations

__all__ = [
    "FRAME_OVERHEAD_BYTES",
    "KEY_BYTES_CEILING",
    "OPERATION_OVERHEAD_BYTES",
    "VALUE_BYTES_CEILING",
    "Config",
    "GrpcSection",
    "LimitsSection",
    "ListenSection",
    "LogSection",
    "NodeSection",
    "RaftSection",
    "StorageSection",
    "TelemetrySection",
    "TlsSection",
    "check",
    "default",
    "diff",
    "effective",
    "is_loopback",
    "is_wildcard",
    "load",
    "parse_assignment",
    "sample",
    "violations",
]
