"""`raftcache auth user`: manages users, their roles and their passwords."""

from pathlib import Path
from typing import Any

import click

from raftcache.admin.v1 import auth_pb2
from raftcache.admin.v1.auth_pb2 import User
from raftcache.cli.auth.calls import fetch, fetch_all, print_change, send_change
from raftcache.cli.auth.rights import rights_document, rights_text
from raftcache.cli.auth.token import token_document, tokens_text
from raftcache.cli.terminal import table
from raftcache.toolkit import target as targets
from raftcache.toolkit.new_password import (
    PasswordSource,
    new_password_options,
    read_secret,
    require_private_connection,
)
from raftcache.toolkit.options import Target, target_options
from raftcache.toolkit.output import Document, as_document, output_option, show


@click.group()
def user() -> None:
    """Add, change, list and delete users.

    A user has roles, and authenticates with a password, a token or a client certificate. A Redis client that sends only
    a password authenticates as the user `default`.

    \b
    raftcache auth user add ada --role admin
    raftcache auth user add web --role readwrite --generate-password > web.password
    """


@user.command()
@click.argument("name")
@click.option("--role", "roles", multiple=True, metavar="ROLE", help="A role of the user; may be repeated.")
@new_password_options(may_generate=True)
@click.option("--no-password", is_flag=True, help="Allow only tokens or a certificate for this user.")
@click.option(
    "--certificate", default="", metavar="NAME", help="Authenticate a client certificate with this name as the user."
)
@target_options
@output_option
def add(
    name: str,
    roles: tuple[str, ...],
    password_source: PasswordSource,
    no_password: bool,
    certificate: str,
    target: Target,
    output: str,
) -> None:
    """Add a user.

    The command prompts for a password unless you use one of the password options or --certificate. It is safe to run
    the command again with the same roles and password.

    \b
    raftcache auth user add ada --role admin
    raftcache auth user add web --role shop --generate-password > web.password
    raftcache auth user add prometheus --role monitor --no-password
    raftcache auth user add billing --role readwrite --certificate billing.example.com
    """
    if no_password and password_source.is_given:
        raise click.UsageError("--no-password cannot be combined with an option that sets a password")
    request = auth_pb2.AddUserRequest(name=name, roles=roles, certificate_name=certificate)
    if password_source.is_given or not (no_password or certificate):
        require_private_connection(target)
        request.password = password_source.read(name)
    _send_password(target, request, password_source, output)


@user.command()
@click.argument("name", default="")
@new_password_options(may_generate=True)
@click.option("--add", "add_new", is_flag=True, help="Also keep the current password while you update clients.")
@click.option("--remove-old", is_flag=True, help="Keep only the password that was added last.")
@click.option("--remove-all", is_flag=True, help="Remove all passwords of the user.")
@click.option(
    "--current-password-file", type=Path, metavar="FILE", help="File with your current password, if required."
)
@target_options
@output_option
def password(
    name: str,
    password_source: PasswordSource,
    add_new: bool,
    remove_old: bool,
    remove_all: bool,
    current_password_file: Path | None,
    target: Target,
    output: str,
) -> None:
    """Change the password of a user, by default your own.

    The old password stops working immediately, and so do the connections and logins made with it. Service tokens that
    an administrator created remain valid. To change a password without causing errors, add the new password, update all
    clients, and then remove the old password. If you are not an administrator, you must enter your current password.

    \b
    raftcache auth user password
    raftcache auth user password web --add --generate-password > web.password.new
    raftcache auth user password web --remove-old
    """
    removes = remove_old or remove_all
    if add_new + remove_old + remove_all > 1 or (removes and password_source.is_given):
        raise click.UsageError("--remove-old and --remove-all cannot be combined with another password change")
    action = "ADD" if add_new else "REMOVE_OLD" if remove_old else "REMOVE_ALL" if remove_all else "SET"
    require_private_connection(target)
    me = fetch(target, auth_pb2.WhoAmIRequest())
    if not name and me.method not in ("password", "token", "certificate") and not me.roles:
        raise click.UsageError("specify a user, because you are not logged in as one")
    request = auth_pb2.ChangePasswordRequest(
        user=name or me.user, action=auth_pb2.PasswordAction.Value(f"PASSWORD_ACTION_{action}")
    )
    must_prove = request.user == me.user and me.method != "password" and "admin" not in me.rights.privileges
    if current_password_file is not None:
        request.current_password = read_secret(current_password_file)
    elif must_prove and targets.has_terminal():
        request.current_password = click.prompt(f"Current password of {me.user}", hide_input=True, err=True).encode()
    if not removes:
        request.password = password_source.read(request.user)
    _send_password(target, request, password_source, output)


def _send_password(target: Target, request: Any, source: PasswordSource, output: str) -> None:
    """Sends a request that may set a password. Prints the outcome, and the password if it was generated."""
    change = send_change(target, request).change
    secret = request.password.decode() if source.generate else ""
    print_change(change, output, secret=secret, more={"password": secret or None})


@user.command()
@click.argument("name")
@click.argument("roles", metavar="[ROLE]...", nargs=-1)
@click.option("--certificate", metavar="NAME", help="Authenticate a client certificate with this name as the user.")
@target_options
@output_option
def grant(name: str, roles: tuple[str, ...], certificate: str | None, target: Target, output: str) -> None:
    """Grant roles to a user, or set its certificate name.

    \b
    raftcache auth user grant web shop readonly
    raftcache auth user grant web --certificate web.example.com
    """
    if certificate == "" or not (roles or certificate):
        raise click.UsageError("specify a role or --certificate NAME")
    request = auth_pb2.ChangeUserRequest(name=name, grant_roles=roles, certificate_name=certificate)
    print_change(send_change(target, request).change, output)


@user.command()
@click.argument("name")
@click.argument("roles", metavar="[ROLE]...", nargs=-1)
@click.option("--certificate", is_flag=True, help="Stop accepting a client certificate for the user.")
@target_options
@output_option
def revoke(name: str, roles: tuple[str, ...], certificate: bool, target: Target, output: str) -> None:
    """Remove roles or the certificate name from a user.

    The change also applies to open connections. You cannot remove the role admin from the last administrator.

    \b
    raftcache auth user revoke web readonly
    """
    if not (roles or certificate):
        raise click.UsageError("specify a role or --certificate")
    request = auth_pb2.ChangeUserRequest(name=name, revoke_roles=roles, certificate_name="" if certificate else None)
    print_change(send_change(target, request).change, output)


@user.command()
@click.argument("name")
@target_options
@output_option
def delete(name: str, target: Target, output: str) -> None:
    """Delete a user and its tokens.

    The user's open connections lose all permissions. Keys that the user has written are kept. You cannot delete the
    last administrator while access control is enabled.

    \b
    raftcache auth user delete web
    """
    print_change(send_change(target, auth_pb2.DeleteUserRequest(name=name)).change, output)


@user.command("unload")
@click.argument("name")
@click.argument("libraries", metavar="[LIBRARY]...", nargs=-1)
@click.option("--all", "deletes_all", is_flag=True, help="Delete all libraries of the user.")
@target_options
@output_option
def unload(name: str, libraries: tuple[str, ...], deletes_all: bool, target: Target, output: str) -> None:
    """Delete a user's libraries of Lua functions.

    This frees space for the libraries of other users. `raftcache auth user list` shows how much space each user
    occupies, and `raftcache auth user show` lists a user's libraries. The user can load the libraries again unless you
    also revoke its privilege to run scripts.

    \b
    raftcache auth user unload web reports
    raftcache auth user unload web --all
    """
    if deletes_all == bool(libraries):
        raise click.UsageError("specify either library names or --all")
    print_change(send_change(target, auth_pb2.DeleteLibrariesRequest(user=name, names=libraries)).change, output)


@user.command("list")
@target_options
@output_option
def list_(target: Target, output: str) -> None:
    """List the users and their roles.

    If users have loaded libraries of Lua functions, the list also shows how much space the libraries use.

    \b
    raftcache auth user list
    raftcache auth user list -o json | jq -r '.users[] | select(.passwords == 2) | .name'
    """
    users = fetch_all(target, auth_pb2.ListUsersRequest(), "users")
    show(output, "users", {"users": [_user_document(each) for each in users]}, _users_text(users))


@user.command("show")
@click.argument("name")
@target_options
@output_option
def show_(name: str, target: Target, output: str) -> None:
    """Show a user's permissions, tokens and libraries.

    \b
    raftcache auth user show web
    """
    if not name:
        raise click.UsageError("the name is empty")
    (found,) = fetch_all(target, auth_pb2.ListUsersRequest(name=name), "users")
    tokens = fetch_all(target, auth_pb2.ListTokensRequest(user=name), "tokens")
    rights = auth_pb2.Rights()
    for role in found.roles:
        more = fetch(target, auth_pb2.ListRolesRequest(name=role)).roles[0].rights
        for field in ("keys", "channels", "privileges"):
            known = getattr(rights, field)
            known.extend([each for each in getattr(more, field) if each not in known])
    details = {"rights": rights_document(rights), "tokens": [token_document(each) for each in tokens]}
    text = "\n\n".join([_users_text([found]), rights_text(rights), *([tokens_text(tokens)] if tokens else [])])
    if found.libraries:
        text += "\n\n" + table(("LIBRARY", "BYTES"), [(each.name, each.size_bytes) for each in found.libraries])
    show(output, "user", _user_document(found) | details, text)


def _users_text(users: list[User]) -> str:
    rows = [(each.name, ",".join(each.roles) or "-", each.passwords, each.certificate_name or "-") for each in users]
    headings = ("USER", "ROLES", "PASSWORDS", "CERTIFICATE")
    sizes = [sum(library.size_bytes for library in each.libraries) for each in users]
    if not any(sizes):
        return table(headings, rows)
    return table((*headings, "LIBRARY BYTES"), [(*row, size) for row, size in zip(rows, sizes, strict=True)])


def _user_document(found: User) -> Document:
    return as_document(found, nullable=("certificate_name",))
