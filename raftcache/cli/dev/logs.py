"""Prints the logs of a development cluster's nodes, merged by time."""

import contextlib
import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import click

from raftcache.toolkit.dev_state import DevCluster, DevNode
from raftcache.toolkit.output import printable

FOLLOW_SECONDS = 0.2
TAIL_BYTES_PER_LINE = 2_000
"""A generous estimate of a log line's length, which decides how much is read to find a log's last lines."""
_HEADER_FIELDS = ("ts", "level", "event", "node", "node_id", "schema")


def show(cluster: DevCluster, nodes: list[DevNode], *, lines: int, follow: bool, as_json: bool) -> None:
    """Prints the last `lines` lines of each node's log, and with `follow` all new ones until it is interrupted."""
    with contextlib.ExitStack() as stack:
        tails = [stack.enter_context(contextlib.closing(LogTail(node.name, cluster.log(node)))) for node in nodes]
        found = [line for tail in tails for line in tail.read_last(lines)]
        _write(found, as_json=as_json)
        while follow:
            time.sleep(FOLLOW_SECONDS)
            _write([line for tail in tails for line in tail.read_new()], as_json=as_json)


def _write(lines: list[tuple[str, str, str]], *, as_json: bool) -> None:
    """Prints log lines, given as (timestamp, node name, text), in the order of time."""
    # The sort is stable, and a line without a timestamp has that of the line before it.
    for _, name, line in sorted(lines, key=lambda each: each[0]):
        click.echo(line if as_json else f"{name}  {format_line(line)}")


@dataclass
class LogTail:
    """Reads the end of one node's log file and follows it as it grows, like `tail -f`."""

    name: str
    path: Path
    _file: BinaryIO | None = None
    _partial: bytes = b""
    _timestamp: str = ""

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def read_last(self, lines: int) -> list[tuple[str, str, str]]:
        """Opens the log and returns its last `lines` lines, each as (timestamp, node name, text)."""
        try:
            self._file = self.path.open("rb")
        except FileNotFoundError:
            return []
        size = self._file.seek(0, 2)
        start = max(0, size - lines * TAIL_BYTES_PER_LINE)
        self._file.seek(start)
        found = self.read_new()
        # The first line is probably incomplete.
        found = found[1:] if start else found
        return found[-lines:] if lines else []

    def read_new(self) -> list[tuple[str, str, str]]:
        """Returns the complete lines that were written since the last read, each as (timestamp, node name, text)."""
        if self._file is None:
            return self.read_last(1_000_000) if self.path.exists() else []
        *whole, self._partial = (self._partial + self._file.read()).split(b"\n")
        return [self._with_timestamp(line) for line in whole if line]

    def _with_timestamp(self, line: bytes) -> tuple[str, str, str]:
        """Returns (timestamp, node name, text). A line that is not JSON gets the timestamp of the previous one."""
        text = printable(line)
        try:
            self._timestamp = str(json.loads(text)["ts"])
        except (ValueError, KeyError, TypeError):
            pass
        return self._timestamp, self.name, text


def format_line(line: str) -> str:
    """Formats a JSON log line as columns: time, level, event and fields. Any other line is returned unchanged."""
    try:
        record = json.loads(line)
        head = f"{record['ts'][11:23]} {record['level']:7} {record['event']:24}"
    except (ValueError, KeyError, TypeError):
        return line
    fields = " ".join(f"{name}={_format_value(value)}" for name, value in record.items() if name not in _HEADER_FIELDS)
    return f"{head} {fields}".rstrip()


def _format_value(value: object) -> str:
    """Formats the value of a log field for `name=value` output, in quotes if it is empty or has spaces."""
    text = value if isinstance(value, str) else json.dumps(value)
    return json.dumps(text) if " " in text or not text else text
