"""Sends the calls of the commands that manage access control, and prints the outcome of a change."""

from typing import Any

import click

from raftcache.admin.v1 import auth_pb2
from raftcache.toolkit.admin_client import AdminClient, AdminRequest, Response
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import JSON, Document, as_document, note, write_json


def fetch(target: Target, request: AdminRequest[Response]) -> Response:
    """Returns the response to a request of `AuthService` that changes nothing. Raises: `CliError`."""
    with translate_errors(writes=False), AdminClient(target) as admin:
        return admin.read(request)


def fetch_all(target: Target, request: Any, field: str) -> list[Any]:
    """Returns the entries of the repeated field `field` from all pages of a list request. Raises: `CliError`."""
    with translate_errors(writes=False), AdminClient(target) as admin:
        return admin.read_all(request, field)


def send_change(target: Target, request: AdminRequest[Response]) -> Response:
    """Returns the response to a request of `AuthService` that changes something. Raises: `CliError`."""
    with translate_errors(writes=True), AdminClient(target) as admin:
        if len(target.endpoints) > 1:
            # A change waits for its node until the deadline, so first find one that responds.
            with translate_errors(writes=False):
                admin.read(auth_pb2.WhoAmIRequest())
        return admin.send(request)


def print_change(change: auth_pb2.AuthChange, output: str, *, secret: str = "", more: Document | None = None) -> None:
    """Prints the outcome of a change of access control in the format `output`, with its warnings.

    `secret` is a new password or token, if there is one. In text format, it is then the only text on standard output.
    The JSON format ignores `secret` and adds the fields in `more`, so `more` must contain the secret.
    """
    warnings = list(change.warnings)
    if change.lagging_nodes:
        warnings.append(
            f"these nodes have not confirmed the change: {', '.join(change.lagging_nodes)}. A node that is running but "
            "unreachable still applies the old rules; check with `raftcache auth status`"
        )
    if output == JSON:
        write_json("auth-change", as_document(change) | (more or {}))
    elif secret:
        click.echo(secret)
        note(f"{change.description}; the secret will not be shown again")
    else:
        click.echo(change.description)
    for warning in warnings:
        note(f"warning: {warning}")
