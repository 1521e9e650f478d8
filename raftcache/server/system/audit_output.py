"""Where a node's audit log goes: into two rotating files in its data directory, to standard error, or nowhere.

Changes have a file of their own. Strangers can cause any number of refusals, and must not be able to rotate the record
of a change away.
"""

import os
from typing import Final

from raftcache.auth.audit import AuditKind
from raftcache.config.settings import Config
from raftcache.telemetry.line_writer import LineWriter, LogStream, RotatingFile, StandardError

ACCESS_FILE: Final = "audit-access.log"
"""The file in the data directory that records sign-ins and refusals."""
CHANGES_FILE: Final = "audit-changes.log"
"""The file in the data directory that records changes of the cluster and of access control."""
FILES_KEPT: Final = 4
"""The number of files over which each of the two audit logs is rotated."""


class AuditOutput:
    """Writes the lines of a node's audit log from background threads, to the place that `auth.audit_log` names."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._writers: dict[str, LineWriter] = {}
        """The writers of the two audit logs, by file name. Each is created when its first line is written."""

    def write(self, kind: AuditKind, line: str) -> None:
        """Queues one line of the given kind. It never blocks; a line that cannot be written is counted in `lost`."""
        if self._config.auth.audit_log == "off":
            return
        name = CHANGES_FILE if kind is AuditKind.CHANGE else ACCESS_FILE
        if name not in self._writers:
            self._writers[name] = LineWriter(self._open(name))
        self._writers[name].info(line)

    @property
    def lost(self) -> int:
        """The number of lines that were dropped, because the disk was full, failed or could not keep up."""
        return sum(writer.lost for writer in self._writers.values())

    def flush(self) -> None:
        """Waits until the queued lines are written, but at most a second for each file."""
        for writer in self._writers.values():
            writer.flush()

    def _open(self, name: str) -> LogStream:
        """Returns the stream for the audit file with this name, which is standard error if the settings say so."""
        config = self._config
        if config.auth.audit_log == "stderr":
            return StandardError()
        return RotatingFile(
            os.path.join(config.node.data_dir, name),
            file_bytes_max=config.auth.audit_bytes_max // FILES_KEPT,
            files_max=FILES_KEPT,
            # A node that refuses writes for lack of space still records what its operators do about it.
            free_bytes_min=config.storage.disk_free_bytes_min // (2 if name == CHANGES_FILE else 1),
        )
