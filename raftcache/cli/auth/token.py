"""`raftcache auth token`: manages API tokens, which sign in as a user until they expire."""

import click

from raftcache.admin.v1 import auth_pb2
from raftcache.admin.v1.auth_pb2 import Token
from raftcache.auth.hashing import new_token, token_id_of
from raftcache.cli.auth.calls import fetch_all, print_change, send_change
from raftcache.cli.terminal import table
from raftcache.toolkit.new_password import require_private_connection
from raftcache.toolkit.options import Target, parse_seconds, target_options
from raftcache.toolkit.output import Document, as_document, format_timestamp, output_option, show


@click.group()
def token() -> None:
    """Create, list and revoke API tokens.

    A token authenticates a client as the token's user, with all of that user's permissions, until it expires or is
    revoked. Redis clients send the token as their password. Administrators can manage all tokens, and other users can
    manage their own.

    \b
    raftcache auth token create web --expires 30d > web.token
    raftcache get greeting --token-file web.token
    """


def _lifetime_ms(text: str) -> int:
    """Parses how long a token is valid into milliseconds. Raises: `BadParameter` unless it has a unit, and is above 0."""
    lifetime_ms = round(parse_seconds(text) * 1000)
    if not lifetime_ms:
        raise click.BadParameter(f"{text!r} is not a duration; use a value such as 30m, 12h or 90d")
    return lifetime_ms


@token.command()
@click.argument("user", default="")
@click.option("--expires", type=_lifetime_ms, metavar="DURATION", help="How long the token is valid.  [default: 90d]")
@click.option("--description", default="", metavar="TEXT", help="What the token is used for.")
@target_options
@output_option
def create(user: str, expires: int | None, description: str, target: Target, output: str) -> None:
    """Create a token and print it once.

    The token belongs to you unless you specify a user. If you are not an administrator, you must authenticate with a
    password or a certificate, and the token can be valid for at most 90 days. A token for yourself ends with the
    password that you logged in with, unless you are an administrator and give this command the password itself.

    \b
    raftcache auth token create web --description 'shop on web-1' > web.token
    raftcache auth token create prometheus --expires 365d -o json | jq -r .token
    """
    require_private_connection(target)
    # The token is drawn here, so that a call that is sent twice creates one.
    request = auth_pb2.CreateTokenRequest(
        user=user, lifetime_ms=expires or 0, description=description, secret=new_token()
    )
    response = send_change(target, request)
    secret = response.secret.decode()
    response.change.description += f", and expires at {format_timestamp(response.token.expires_ms)}"
    print_change(
        response.change, output, secret=secret, more={"token": secret, "details": token_document(response.token)}
    )


@token.command()
@click.argument("token_id", metavar="ID")
@target_options
@output_option
def revoke(token_id: str, target: Target, output: str) -> None:
    """Revoke a token.

    The change also applies to open connections. To find the ID, run `raftcache auth token list`, or take the part of
    the token between the two underscores.

    \b
    raftcache auth token revoke 3f9a1c0b77de
    """
    request = auth_pb2.RevokeTokenRequest(id=token_id_of(token_id.encode()) or token_id)
    print_change(send_change(target, request).change, output)


@token.command("list")
@click.argument("user", default="")
@target_options
@output_option
def list_(user: str, target: Target, output: str) -> None:
    """List the tokens of one user or of all users.

    The secrets are not shown.

    \b
    raftcache auth token list
    raftcache auth token list web -o json | jq -r '.tokens[].expires'
    """
    tokens = fetch_all(target, auth_pb2.ListTokensRequest(user=user), "tokens")
    show(output, "tokens", {"tokens": [token_document(each) for each in tokens]}, tokens_text(tokens))


def tokens_text(tokens: list[Token]) -> str:
    rows = [
        (each.id, each.user, format_timestamp(each.created_ms), format_timestamp(each.expires_ms), each.description)
        for each in sorted(tokens, key=lambda each: (each.user, each.expires_ms))
    ]
    return table(("TOKEN", "USER", "CREATED", "EXPIRES", "DESCRIPTION"), rows)


def token_document(found: Token) -> Document:
    """Returns what is known of a token as a JSON document."""
    return as_document(
        found,
        nullable=("description",),
        omit=("created_ms", "expires_ms"),
        created=format_timestamp(found.created_ms),
        expires=format_timestamp(found.expires_ms),
    )
