"""Decides who may use the web console, and who may see key names in it. The admin port has neither TLS nor users.

- A hostile web page can point its own DNS name at a node, and read responses through an operator's browser (DNS
  rebinding; etcd was open to it until 3.4). The browser sends that name as Host, so only IP addresses and known names
  are served.
- Key names are users' data. By default they go only to callers who could read the keys on the client port anyway.
"""

import ipaddress
import re
import socket

from raftcache.config.settings import Config
from raftcache.config.validation import is_loopback
from raftcache.server.http.server import HttpRequest

_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+?)\.?)(?::\d+)?", re.ASCII)


class ConsoleAccess:
    """The access rules of the web console: which Host headers it accepts, and which callers may see key names."""

    def __init__(self, config: Config) -> None:
        listen, console = config.listen, config.console
        own = (listen.admin, listen.advertised_admin, listen.advertised_client, listen.advertise_peer)
        names = ("localhost", socket.gethostname(), *own, *console.hosts.split(","))
        self._names = {_host_name(each) for each in names} - {""}
        self._key_names = console.key_names
        if console.key_names == "auto":
            self._key_names = "never" if config.tls.client_cert else "local"

    def allows_host(self, request: HttpRequest) -> bool:
        """Returns whether the request's Host header is an IP address or a known name of this node, which prevents DNS
        rebinding. The port is ignored, because tunnels change it.
        """
        name = _host_name(request.host)
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return name in self._names
        return True

    def shows_key_names(self, request: HttpRequest) -> bool:
        """Returns whether this caller may see the names of hot keys. By the setting `console.key_names` that is
        everybody, nobody, or only callers on loopback.
        """
        if self._key_names == "local":
            return is_loopback(request.caller) and is_loopback(_host_name(request.host))
        return self._key_names == "always"


def _host_name(host: str) -> str:
    """Returns the lower-case name or IP address in `host[:port]`, or an empty string if that is malformed."""
    found = _HOST.fullmatch(host.strip().lower())
    return (found[1] or found[2]) if found else ""
