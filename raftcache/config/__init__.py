"""The settings of a node. Settings of the whole cluster are in the cluster metadata instead (`raftcache.catalog`).

- `settings`: every setting with its default, allowed range and description.
- `load`: reads the settings from the file, the environment and the command line.
- `validation`: the rules that involve several settings.
- `show`: prints settings as TOML, and writes the sample file.
- `processes`: derives the settings of each node on a host that runs several.
- `quantities`: parses and formats sizes and durations.
"""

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
