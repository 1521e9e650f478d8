"""`raftcache auth`: switches access control on and off, and shows its state and the caller's rights."""

import click

from raftcache.admin.v1 import auth_pb2
from raftcache.admin.v1.auth_pb2 import NodeAuthStatus
from raftcache.cli.auth.calls import fetch, print_change, send_change
from raftcache.cli.auth.rights import rights_document, rights_text
from raftcache.cli.auth.token import token_document
from raftcache.cli.terminal import table
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target, target_options
from raftcache.toolkit.output import (
    Document,
    as_document,
    format_timestamp,
    output_option,
    plural,
    show,
)


@click.group()
def auth() -> None:
    """Log in, and manage users, roles and tokens.

    While access control is disabled, clients need no credentials, but wrong ones are rejected. To avoid errors, first
    add the users, then give the clients their passwords, and then enable access control.

    \b
    raftcache auth user add ada --role admin
    raftcache auth enable --user ada
    raftcache auth login --user ada
    """


@auth.command()
@click.option("--force", is_flag=True, help="Proceed even if you are not authenticated as an administrator.")
@target_options
@output_option
def enable(force: bool, target: Target, output: str) -> None:
    """Enable access control, so that clients must authenticate.

    Connections that are already open keep the user that they authenticated as, if any. Run the command as an
    administrator, which proves that you will not be locked out. The command succeeds only if every node confirms that
    it checks credentials.

    \b
    raftcache auth enable --user ada
    """
    change = send_change(target, auth_pb2.EnableAuthRequest(force=force)).change
    print_change(change, output)
    if change.lagging_nodes:
        raise CliError(
            f"these nodes may still accept unauthenticated clients: {', '.join(change.lagging_nodes)}",
            code=ExitCode.UNHEALTHY,
            hint="Reconnect them, or stop and remove them. Then run this command again.",
        )


@auth.command()
@target_options
@output_option
def disable(target: Target, output: str) -> None:
    """Disable access control, so that all requests are allowed.

    Users, roles and tokens are kept. The command fails if any node has the setting auth.required.

    \b
    raftcache auth disable --user ada
    """
    print_change(send_change(target, auth_pb2.DisableAuthRequest()).change, output)


@auth.command()
@target_options
@output_option
def status(target: Target, output: str) -> None:
    """Show whether access control is enabled on each node.

    The TABLE column shows the state of the node's copy of the users and roles: current, behind (it has missed a
    change), unconfirmed (the node cannot reach the catalog, shard 0, to check it), expired (it has been unconfirmed for
    so long that the node rejects clients) or missing.

    \b
    raftcache auth status
    raftcache auth status -o json | jq -e '[.nodes[].enabled] | all'
    """
    found = fetch(target, auth_pb2.GetAuthStatusRequest())
    nodes = sorted(found.nodes, key=lambda node: node.name)
    summary = (
        f"access control is {'on' if found.enabled else 'off'}: {plural(found.users, 'user')} "
        f"({plural(found.administrators, 'admin')}), {plural(found.roles, 'role')} of your own, "
        f"{plural(found.tokens, 'token')}\n"
    )
    details = table(("NODE", "ACCESS CONTROL", "TABLE", "NOTE"), [_node_row(node) for node in nodes])
    show(output, "auth-status", as_document(found, nodes=list(map(_node_document, nodes))), f"{summary}\n{details}")


def _node_row(node: NodeAuthStatus) -> tuple[str, str, str, str]:
    if not node.alive:
        return node.name, "-", "-", "does not respond"
    notes = ["auth.required"] * node.required + [
        "its peer port is open to the network without TLS"
    ] * node.plain_peer_port
    return node.name, "on" if node.enabled else "off", node.table, "; ".join(notes)


def _node_document(node: NodeAuthStatus) -> Document:
    """Returns the state of access control on one node as a JSON document, with null for what is unknown."""
    document = as_document(node)
    return {
        name: value if node.alive or name in ("node", "name", "alive") else None for name, value in document.items()
    }


@auth.command()
@target_options
@output_option
def whoami(target: Target, output: str) -> None:
    """Show your user name and your permissions.

    \b
    raftcache auth whoami
    raftcache auth whoami --token-file web.token
    """
    me = fetch(target, auth_pb2.WhoAmIRequest())
    if not me.enabled:
        text = "access control is off: clients need no credentials, and all requests are allowed"
    else:
        method = f"token {me.token.id}, until {format_timestamp(me.token.expires_ms)}" if me.token.id else me.method
        roles = f"; roles: {', '.join(me.roles)}" if me.roles else ""
        text = f"{me.user}, authenticated by {method}{roles}\n\n{rights_text(me.rights)}"
    token = token_document(me.token) if me.HasField("token") else None
    document = as_document(me, nullable=("user", "method"), rights=rights_document(me.rights), token=token)
    show(output, "whoami", document, text)
