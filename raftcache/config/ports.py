"""Reads the per-port settings, which have one value for all ports of a node and may name exceptions.

    node.crt                     all ports
    node.crt, admin=web.crt      all ports, but the admin port has its own
    node.crt, admin=off          all ports but the admin port
    peer=node.crt                only the peer port

A port has the name of its address in `[listen]`.
"""

import re
from dataclasses import dataclass

from raftcache.config.settings import ListenSection, TlsSection
from raftcache.net.addresses import is_loopback, parse_address

ALL_PORTS = ""
"""The key under which `parse_per_port` returns the default, which applies to ports without a value of their own."""
OFF = "off"


def parse_per_port(text: str) -> dict[str, str]:
    """Parses a per-port setting, such as `node.crt, admin=off`, into its values by port name. The general value has the
    key `ALL_PORTS`, and `off` becomes "". The names of the ports are not checked.

    Raises: `ValueError` if a port has no value, or two.
    """
    # A missing value may be an unset variable of a script, which must not switch TLS off.
    if text.lstrip().startswith(","):
        raise ValueError(f"has no value before its first comma; write one, or {OFF}")
    # Only a comma before `name=` separates values, so a path may contain commas.
    general, *exceptions = re.split(r"(?:^|,)\s*([\w-]+)\s*=", text)
    values = {ALL_PORTS: general.strip()} if general.strip() else {}
    for port, value in zip(exceptions[::2], exceptions[1::2], strict=True):
        if port in values:
            raise ValueError(f"specifies the port {port} twice")
        if not value.strip():
            raise ValueError(f"has no value for the port {port}; write one, or {port}={OFF}")
        values[port] = value.strip()
    return {port: "" if value.lower() == OFF else value for port, value in values.items()}


@dataclass(frozen=True, slots=True)
class PortTls:
    """The values that `[tls]` gives one port. The default is a port without TLS."""

    cert: str = ""
    key: str = ""
    ca: str = ""
    client_auth: str = OFF


def tls_of(tls: TlsSection, port: str) -> PortTls:
    """Returns the TLS settings of `port`. A port has TLS if it has a certificate. TLS on the peer port is mutual."""

    def value(text: str) -> str:
        values = parse_per_port(text)
        return values.get(port, values.get(ALL_PORTS, ""))

    if not value(tls.cert):
        return PortTls()
    client_auth = "required" if port == "peer" else value(tls.client_auth) or OFF
    return PortTls(value(tls.cert), value(tls.key), value(tls.ca), client_auth)


def advertised(listen: ListenSection, port: str) -> str:
    """Returns the `host:port` that others are told to dial for `port`, or "" if that port is off."""
    return advertise_override(listen, port) or str(getattr(listen, port))


def advertise_override(listen: ListenSection, port: str) -> str:
    """Returns the `host:port` that `listen.advertise` gives `port`, or "" if it gives none or that port is off."""
    address: str = getattr(listen, port)
    if not address:
        return ""
    host, number = parse_address(address)
    values = parse_per_port(listen.advertise)
    value = values.get(port, "" if is_loopback(host) else values.get(ALL_PORTS, ""))
    return value if not value or has_port_number(value) else f"{value}:{number}"


def has_port_number(value: str) -> bool:
    """Returns whether a value of `listen.advertise` is `host:port`, and not only a host."""
    return ":" in value.rpartition("]")[2]
