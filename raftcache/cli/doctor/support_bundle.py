"""Writes a support bundle: a ZIP file with the status, events, jobs, facts and metrics of a cluster.

Rules of this file:
- A bundle holds only responses of the admin service. No file is read, and nodes hide secrets before they respond.
- It is needed when things are broken, so a part that cannot be fetched is listed in the manifest, and the rest is
  written.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.events import event_document, event_text
from raftcache.cli.cluster.job_view import job_document
from raftcache.cli.cluster.status_view import Cluster, shard_document, status_document, status_text
from raftcache.cli.doctor.checks import report_text
from raftcache.cli.doctor.collect import check_cluster, examine_node
from raftcache.clock import SystemClock
from raftcache.errors import RaftCacheError
from raftcache.telemetry.events import LIMIT_MAX
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.output import format_timestamp
from raftcache.version import VERSION

BundleFiles = Iterator[tuple[str, str]]
"""The files of one part of a support bundle, as (name, content) pairs that are fetched on demand."""


def default_path() -> Path:
    """Returns a name for a bundle in the working directory, with the current time in it."""
    return Path(f"raftcache-support-{re.sub('[-:]', '', format_timestamp(SystemClock().wall_ms())[:19])}Z.zip")


def write_bundle(path: Path, admin: AdminClient) -> dict[str, str]:
    """Writes a bundle to the new file `path`. Returns the parts that could not be fetched, each with the reason.

    Raises: `OSError`, also if the file exists; `CliError` if no node responds.
    """
    cluster = admin.cluster()
    parts = {"status": _status_files(admin, cluster), "events": _event_files(admin), "jobs": _job_files(admin)}
    for node in cluster.nodes:
        folder = f"nodes/{re.sub('[^A-Za-z0-9-]', '_', node.name)}-{node.node}"
        parts[folder] = _node_files(admin, node, folder)
    path.touch(0o600, exist_ok=False)
    try:
        with ZipFile(path, "w", ZIP_DEFLATED) as archive:
            return _write_parts(archive, parts)
    except BaseException:
        path.unlink()
        raise


def _write_parts(archive: ZipFile, parts: dict[str, BundleFiles]) -> dict[str, str]:
    """Writes all parts and the manifest. Returns the parts that could not be fetched, each with the reason."""
    missing = {}
    for part, files in parts.items():
        try:
            for name, content in files:
                archive.writestr(name, content + "\n")
        except (CliError, RaftCacheError) as error:
            missing[part] = error.message
    manifest = {"created": format_timestamp(SystemClock().wall_ms()), "version": VERSION, "missing": missing}
    archive.writestr("manifest.json", json.dumps(manifest, indent=1) + "\n")
    return missing


def _status_files(admin: AdminClient, cluster: Cluster) -> BundleFiles:
    yield "status.txt", click.unstyle(status_text(cluster))
    shards = [shard_document(cluster, each) for each in cluster.shards]
    yield "status.json", json.dumps(status_document(cluster) | {"all_shards": shards}, indent=1)
    yield "doctor.txt", click.unstyle(report_text(check_cluster(admin, cluster)))


def _event_files(admin: AdminClient) -> BundleFiles:
    found = admin.query(admin_pb2.ListEventsRequest(limit=LIMIT_MAX))
    yield "events.txt", click.unstyle("\n".join(map(event_text, found.events)))
    yield "events.json", json.dumps([event_document(event) for event in found.events], indent=1)


def _job_files(admin: AdminClient) -> BundleFiles:
    """Yields the file with the ended jobs. Open jobs are part of the status."""
    found = admin.query(admin_pb2.ListJobsRequest(ended=True))
    yield "jobs-history.json", json.dumps([job_document(job) for job in found.jobs], indent=1)


def _node_files(admin: AdminClient, node: admin_pb2.Node, folder: str) -> BundleFiles:
    """Yields the files with one node's facts and metrics. Raises: `CliError` if the node cannot be asked."""
    response = examine_node(admin, node, metrics=True)
    if response.error:
        raise CliError(response.error)
    yield f"{folder}/facts.json", json.dumps(json.loads(response.facts), indent=1)
    yield f"{folder}/metrics.txt", response.metrics.rstrip()
