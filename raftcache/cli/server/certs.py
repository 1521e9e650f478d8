"""`raftcache certs`: a simple certificate authority, for trying out TLS and for small deployments."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftcache.toolkit.output import output_option, show

if TYPE_CHECKING:
    from raftcache.server.system.dev_ca import IssuedCertificate

_directory_option = click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    default="certs",
    show_default=True,
    help="Directory for the CA and all certificates.",
)
_force_option = click.option("--force", is_flag=True, help="Overwrite existing files.")
_days_option = click.option("--days", type=click.IntRange(1, 36_500), help="Days until the certificate expires.")


@click.group()
def certs() -> None:
    """Create certificates for TLS.

    \b
    raftcache certs ca                                 a certificate authority, in ./certs
    raftcache certs node n1 --host n1.example.com      for a node, as server and client
    raftcache certs client backup                      for a client or a user

    A node then runs with

    \b
    --set tls.cert=certs/node-n1.crt --set tls.key=certs/node-n1.key \\
    --set tls.ca=certs/ca.crt

    and a client with --tls-ca certs/ca.crt. If the node has --set tls.client_auth=required, the client adds --tls-cert
    certs/client-backup.crt --tls-key certs/client-backup.key.
    """


@certs.command()
@_directory_option
@_days_option
@_force_option
@output_option
def ca(directory: Path, days: int | None, force: bool, output: str) -> None:
    """Create a certificate authority (CA).

    Protect the CA's private key, because anyone who has it can impersonate any node or client.

    \b
    raftcache certs ca --dir certs
    """
    from raftcache.server.system.dev_ca import AUTHORITY_DAYS, create_authority

    _print_certificate(create_authority(directory, days=days or AUTHORITY_DAYS, force=force), output)


@certs.command()
@click.argument("name")
@click.option("--host", "hosts", multiple=True, help="Host name or address of the node; may be repeated.")
@_directory_option
@_days_option
@_force_option
@output_option
def node(name: str, hosts: tuple[str, ...], directory: Path, days: int | None, force: bool, output: str) -> None:
    """Create a certificate for a node.

    The node uses the certificate on all of its ports. It cannot be used to log in as a user.

    \b
    raftcache certs node n1 --host n1.example.com --host 10.0.0.5
    """
    from raftcache.server.system.dev_ca import CERTIFICATE_DAYS, issue_node

    _print_certificate(issue_node(directory, name, hosts=hosts, days=days or CERTIFICATE_DAYS, force=force), output)


@certs.command()
@click.argument("name")
@_directory_option
@_days_option
@_force_option
@output_option
def client(name: str, directory: Path, days: int | None, force: bool, output: str) -> None:
    """Create a certificate for a client or a user.

    NAME is the certificate's common name. If access control is enabled, the certificate authenticates the user whose
    certificate name is NAME.

    \b
    raftcache certs client backup
    raftcache auth user add backup --role backup --no-password --certificate backup
    """
    from raftcache.server.system.dev_ca import CERTIFICATE_DAYS, issue_client

    _print_certificate(issue_client(directory, name, days=days or CERTIFICATE_DAYS, force=force), output)


def _print_certificate(issued: "IssuedCertificate", output: str) -> None:
    """Prints the paths of a new certificate and its key, and when it expires, as text or JSON."""
    document = {
        "certificate": str(issued.certificate),
        "key": str(issued.key),
        "authority": str(issued.authority),
        "expires": issued.expires.isoformat(),
    }
    text = f"certificate  {issued.certificate}\nkey          {issued.key}\nvalid until  {issued.expires:%Y-%m-%d}"
    show(output, "certificate", document, text)
