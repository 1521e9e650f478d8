"""Builds a node's telemetry: its logger, metrics, event journal and tracer."""

import secrets
import traceback
from dataclasses import dataclass
from typing import NoReturn

from raftcache.clock import Clock
from raftcache.config.settings import Config
from raftcache.model.ids import NodeId
from raftcache.server.journal_file import JournalFile
from raftcache.storage.fs.disk import OsDisk, exit_process
from raftcache.telemetry.journal import EventJournal
from raftcache.telemetry.line_writer import StandardError
from raftcache.telemetry.logging import EventLogger
from raftcache.telemetry.metrics import Metrics
from raftcache.telemetry.observer import TelemetryObserver
from raftcache.telemetry.problem_times import ProblemTimes
from raftcache.telemetry.tracing import Tracer, make_tracer


@dataclass(slots=True, frozen=True)
class NodeTelemetry:
    """One node's log, metrics, tracer and history of events, bundled for the code that builds its components."""

    log: EventLogger
    metrics: Metrics
    observer: TelemetryObserver
    tracer: Tracer
    problem_times: ProblemTimes
    journal: EventJournal
    journal_file: JournalFile

    def close(self) -> None:
        """Writes out the cluster events and log lines that are still buffered, when the node stops."""
        self.journal_file.close()
        self.log.close()

    def fatal(self, reason: str) -> NoReturn:
        """Logs `reason` and ends the process at once. It is called when going on could lose or corrupt data."""
        self.observer.event("node_fatal", reason=reason)
        self.log.flush()
        self.journal_file.close()
        exit_process(reason)

    def client_refused(self, address: str, certificate: str, reason: str) -> None:
        """Logs that a client's connection was refused."""
        self.observer.event("client_refused", address=address, certificate=certificate, reason=reason)

    def request_failed(self, error: Exception) -> None:
        """Logs an exception that a request handler raised, which is a bug, with its file and line."""
        found = traceback.extract_tb(error.__traceback__)
        location = f" at {found[-1].filename}:{found[-1].lineno}" if found else ""
        self.observer.event("request_failed", reason=f"{type(error).__name__}: {error}{location}")


def open_telemetry(config: Config, clock: Clock, node: NodeId, name: str) -> NodeTelemetry:
    """Creates a node's telemetry, and loads its saved events. Log lines and spans carry its id and name."""
    fields = {"node_id": str(node), "node": name}
    log = EventLogger(
        stream=StandardError(),
        level=config.log.level,
        format=config.log.format,
        monotonic_ns=clock.monotonic_ns,
        wall_ms=clock.wall_ms,
        fields=fields,
    )
    metrics = Metrics()
    telemetry = config.telemetry
    tracer = make_tracer(
        telemetry.tracing,
        sample_ratio=telemetry.trace_sample_ratio,
        otlp_endpoint=telemetry.otlp_endpoint,
        attributes={"service.instance.id": str(node), "raftcache.node.name": name},
    )
    problem_times, journal = (
        ProblemTimes(clock.wall_ms),
        EventJournal(node, name, clock.wall_ms, run=secrets.token_hex(6)),
    )
    journal_file = JournalFile(OsDisk(), config.node.data_dir, journal)
    journal_file.open()
    observer = TelemetryObserver(metrics, log, (problem_times.record, journal.record))
    return NodeTelemetry(log, metrics, observer, tracer, problem_times, journal, journal_file)
