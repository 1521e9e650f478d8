"""`raftcache lease`: grants, renews, shows and revokes leases."""

from contextlib import suppress

import click

from raftcache.client.flows.leases import RENEWALS_PER_TTL
from raftcache.client.model.errors import AmbiguousResult, DeadlineExceeded
from raftcache.config.quantities import parse_seconds
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.integers import parse_uint64
from raftcache.toolkit.options import Target, duration_option, keys_options, target_options
from raftcache.toolkit.output import bytes_document, output_option, printable, show
from raftcache.toolkit.signals import sleep

lease_argument = click.argument("number", metavar="LEASE", type=parse_uint64)


@click.group()
def lease() -> None:
    """Grant, renew and revoke leases.

    A lease is a timer that a client keeps renewing. When it expires or is revoked, all keys that were written with it
    are deleted. The keys must be in the same slot as the lease, so give them the same {tag}.

    \b
    id=$(raftcache lease grant '{worker1}' --ttl 30s)
    raftcache put '{worker1}address' 10.0.0.7 --lease $id
    raftcache lease keep-alive $id
    """


@lease.command()
@click.argument("key")
@duration_option("--ttl", default="15s", help="How long the lease lasts without a renewal.")
@keys_options
@output_option
def grant(key: str, ttl: float, target: Target, output: str) -> None:
    """Grant a lease for keys in the slot of KEY, and print its id.

    \b
    raftcache lease grant '{worker1}' --ttl 30s
    """
    # In `etcdctl lease grant 60` the number is the TTL. Taken for a key, it would give a lease that ends too early.
    source = click.get_current_context().get_parameter_source("ttl")
    if source is click.core.ParameterSource.DEFAULT and _is_duration(key):
        meant = f"{key}s" if key[-1].isdigit() else key
        raise click.UsageError(
            f"{key} looks like a TTL: write `lease grant KEY --ttl {meant}`. If it is the key, add --ttl"
        )
    with translate_errors(writes=True), open_client(target) as client:
        number = client.grant_lease(key, ttl)
    _print_result("lease-grant", number, output, str(number))


@lease.command("keep-alive")
@lease_argument
@click.option("--once", is_flag=True, help="Renew the lease once and exit.")
@target_options
@output_option
def keep_alive(number: int, once: bool, target: Target, output: str) -> None:
    """Renew a lease until interrupted.

    The exit code is 3 if the lease does not exist.

    \b
    raftcache lease keep-alive 81925
    raftcache lease keep-alive 81925 --once
    """
    with translate_errors(writes=True), open_client(target) as client:
        ttl = client.keep_alive(number)
        _print_result("lease-keep-alive", number, output)
        while not once:
            with suppress(AmbiguousResult, DeadlineExceeded):
                client.keep_alive(number)
                sleep(ttl / RENEWALS_PER_TTL)


@lease.command("show")
@lease_argument
@target_options
@output_option
def show_(number: int, target: Target, output: str) -> None:
    """Show a lease's remaining time and keys.

    The exit code is 3 if the lease does not exist.

    \b
    raftcache lease show 81925
    """
    with translate_errors(writes=False), open_client(target) as client:
        info = client.lease_info(number)
    if info is None:
        raise _lease_not_found(number)
    times = {"ttl_seconds": info.ttl, "granted_ttl_seconds": info.granted_ttl}
    text = "\n".join([f"{info.ttl:.1f}s of {info.granted_ttl:.1f}s left", *map(printable, info.keys)])
    show(output, "lease", {"lease": str(number), **times, "keys": [bytes_document(key) for key in info.keys]}, text)


@lease.command()
@lease_argument
@target_options
@output_option
def revoke(number: int, target: Target, output: str) -> None:
    """Revoke a lease and delete its keys.

    The exit code is 3 if the lease does not exist.

    \b
    raftcache lease revoke 81925
    """
    with translate_errors(writes=True), open_client(target) as client:
        if not client.revoke_lease(number):
            raise _lease_not_found(number)
    _print_result("lease-revoke", number, output)


def _is_duration(text: str) -> bool:
    try:
        parse_seconds(text, needs_unit=False)
    except ValueError:
        return False
    return True


def _print_result(name: str, number: int, output: str, text: str = "ok") -> None:
    show(output, name, {"lease": str(number)}, text)


def _lease_not_found(number: int) -> CliError:
    return CliError(f"lease {number} has expired, was revoked, or was never granted", code=ExitCode.NOT_FOUND)
