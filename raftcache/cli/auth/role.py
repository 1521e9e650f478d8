"""`raftcache auth role`: manages roles, which are named sets of rights."""

import re

import click

from raftcache.admin.v1 import auth_pb2
from raftcache.admin.v1.auth_pb2 import Rights, Role
from raftcache.cli.auth.calls import fetch_all, print_change, send_change
from raftcache.cli.auth.rights import rights_document, rights_options, rights_rows, rights_text
from raftcache.cli.terminal import table
from raftcache.errors import RaftCacheError
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.options import Target, target_options
from raftcache.toolkit.output import Document, as_document, output_option, show


@click.group()
def role() -> None:
    """Create, change, list and delete roles.

    A role is a set of permissions, and a user has the permissions of all of its roles. The built-in roles are admin,
    operator (can change the cluster but cannot read data), monitor, backup, readwrite and readonly.

    \b
    raftcache auth role create shop --read --write --db 0 --prefix shop:
    raftcache auth user grant web shop
    """


@role.command()
@click.argument("name")
@rights_options
@target_options
@output_option
def create(name: str, rights: Rights, target: Target, output: str) -> None:
    """Create a role.

    You can repeat the options for namespaces, prefixes and channels. It is safe to run the command again with the same
    options.

    \b
    raftcache auth role create orders --read --write --namespace default --prefix order:
    raftcache auth role create shop --read --write --db 0 --prefix shop: --channels shop: --scripts
    raftcache auth role create team-a --admin --namespace 'team-a*'
    """
    change = send_change(target, auth_pb2.CreateRoleRequest(name=name, rights=rights)).change
    change.warnings.extend(_warnings_of_missing_namespaces(target, rights))
    print_change(change, output)


@role.command()
@click.argument("name")
@rights_options
@target_options
@output_option
def grant(name: str, rights: Rights, target: Target, output: str) -> None:
    """Add permissions to a role.

    \b
    raftcache auth role grant shop --read --db 0 --prefix prices:
    raftcache auth role grant shop --scripts
    """
    _require_some(rights)
    change = send_change(target, auth_pb2.ChangeRoleRequest(name=name, grant=rights)).change
    change.warnings.extend(_warnings_of_missing_namespaces(target, rights))
    print_change(change, output)


@role.command()
@click.argument("name")
@rights_options
@target_options
@output_option
def revoke(name: str, rights: Rights, target: Target, output: str) -> None:
    """Remove permissions from a role.

    Specify each permission as it was granted, with the same namespace and prefix. The change also applies to open
    connections.

    \b
    raftcache auth role revoke shop --write --db 0 --prefix shop:
    """
    _require_some(rights)
    print_change(send_change(target, auth_pb2.ChangeRoleRequest(name=name, revoke=rights)).change, output)


@role.command()
@click.argument("name")
@target_options
@output_option
def delete(name: str, target: Target, output: str) -> None:
    """Delete a role, and remove it from all users.

    \b
    raftcache auth role delete shop
    """
    print_change(send_change(target, auth_pb2.DeleteRoleRequest(name=name)).change, output)


@role.command("list")
@target_options
@output_option
def list_(target: Target, output: str) -> None:
    """List the roles and their permissions.

    \b
    raftcache auth role list
    raftcache auth role list -o json | jq -r '.roles[] | select(.builtin | not) | .name'
    """
    roles = fetch_all(target, auth_pb2.ListRolesRequest(), "roles")
    rows = [(each.name, *row) for each in roles for row in rights_rows(each.rights) or [("nothing", "", "")]]
    document = {"roles": [_role_document(each) for each in roles]}
    show(output, "roles", document, table(("ROLE", "MAY", "IN", "PREFIX"), rows))


@role.command("show")
@click.argument("name")
@target_options
@output_option
def show_(name: str, target: Target, output: str) -> None:
    """Show the permissions of a role.

    \b
    raftcache auth role show operator
    """
    if not name:
        raise click.UsageError("the name is empty")
    (found,) = fetch_all(target, auth_pb2.ListRolesRequest(name=name), "roles")
    text = f"role {found.name}{' (built in)' * found.builtin}\n\n{rights_text(found.rights)}"
    show(output, "role", _role_document(found), text)


def _require_some(rights: Rights) -> None:
    """Raises `UsageError` if the options name no right."""
    if not rights.ListFields():
        raise click.UsageError(
            "specify a permission, such as --read --namespace default, --channels PREFIX or --scripts"
        )


def _warnings_of_missing_namespaces(target: Target, rights: Rights) -> list[str]:
    """Returns a warning for each namespace in `rights` that does not exist, or [] if the namespaces cannot be listed.
    Patterns get no warning, nor do Redis databases, which are created by their first write.
    """
    names = {each.namespace for each in rights.keys if not re.fullmatch(r"default|redis-\d+|.*\*", each.namespace)}
    if not names:
        return []
    try:
        with AdminClient(target) as admin:
            names -= {namespace.name for namespace in admin.namespaces("")}
    except (CliError, RaftCacheError):
        return []
    return [
        f"there is no namespace {name!r}, so the permission has no effect until it is created; "
        + (f"for the Redis database, use --db {name}" if name.isdecimal() else "see `raftcache namespace list`")
        for name in sorted(names)
    ]


def _role_document(found: Role) -> Document:
    return as_document(found, omit=("rights",)) | rights_document(found.rights)
