"""Decides under which host names the web console is served, and who may see keys and values in it.

- A hostile web page can point its own DNS name at a node, and read responses through an operator's browser (DNS
  rebinding; etcd was open to it until 3.4). The browser sends that name as Host, so only IP addresses and known names
  are served.
- Key names are users' data. By default they go only to callers who could read the keys on the client port anyway.
- Values go only to signed-in users by default, because a proxy can make any caller seem local.
"""

import ipaddress
import re
import socket

from aiohttp import hdrs, web

from raftcache.auth.authorizer import Authorizer
from raftcache.config.ports import advertised, tls_of
from raftcache.config.settings import Config
from raftcache.config.validation import is_loopback
from raftcache.errors import PermissionDenied
from raftcache.server.http.request_access import RequestAccess

_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+?)\.?)(?::\d+)?", re.ASCII)
_PROXY_HEADERS = ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Proto", "X-Real-IP")


class ConsoleAccess:
    """The access rules of the web console: which Host headers it accepts, and which callers may see key names."""

    def __init__(self, config: Config, authorizer: Authorizer, access: RequestAccess) -> None:
        self._authorizer = authorizer
        self._access = access
        listen, console = config.listen, config.console
        own = (listen.admin, *(advertised(listen, port) for port in ("admin", "client", "peer")))
        names = ("localhost", socket.gethostname(), *own, *console.hosts.split(","))
        self._names = {_host_name(each) for each in names} - {""}
        self._key_names = console.key_names
        self._key_browser = console.key_browser
        self._client_port_has_tls = bool(tls_of(config.tls, "client").cert)

    def allows_host(self, request: web.Request) -> bool:
        """Returns whether the Host header is an IP address or a known name. Its port is ignored, because tunnels change
        ports.
        """
        name = _host_name(request.headers.get(hdrs.HOST, ""))
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return name in self._names
        return True

    def shows_key_name(self, request: web.Request, namespace: str, key: bytes) -> bool:
        """Returns whether the caller may see the name of `key`. It must have the right to read the key, and the setting
        `console.key_names` must allow it.
        """
        permissions = self._access.permissions(request)
        if permissions is None or not permissions.in_namespace(namespace).readable.contains(key):
            return False
        return self._allows_key_names(request)

    def shows_requests_of(self, request: web.Request, user_id: int) -> bool:
        """Returns whether the caller may see the client names of the user `user_id`, and that user's keys in slow
        requests.
        """
        permissions = self._access.permissions(request)
        if permissions is None or not (permissions.all_keys or permissions.user_id == user_id):
            return False
        return self._allows_key_names(request)

    def require_key_browser(self, request: web.Request) -> None:
        """Raises `PermissionDenied` unless this node's settings let the caller use the key browser."""
        if self._key_browser == "off":
            raise PermissionDenied("the key browser is disabled by the setting `console.key_browser`")
        if not self._authorizer.enabled and not (self._key_browser == "local" and _is_local(request)):
            raise PermissionDenied(
                "the key browser requires a logged-in user, but access control is disabled. To allow clients on the "
                "node's machine, set `console.key_browser = local`"
            )
        if not self._allows_key_names(request):
            raise PermissionDenied("the setting `console.key_names` hides keys from this client")

    def _allows_key_names(self, request: web.Request) -> bool:
        """Returns whether the setting `console.key_names` lets the caller see the names of keys."""
        policy = self._key_names
        if policy == "auto":
            policy = "always" if self._authorizer.enabled else "never" if self._client_port_has_tls else "local"
        return policy == "always" or (policy == "local" and _is_local(request))


def _is_local(request: web.Request) -> bool:
    """Returns whether a request comes from this machine and names a loopback address, and no header reveals a proxy."""
    if any(name in request.headers for name in _PROXY_HEADERS):
        return False
    return is_loopback(request.remote or "") and is_loopback(_host_name(request.headers.get(hdrs.HOST, "")))


def _host_name(host: str) -> str:
    """Returns the lower-case name or IP address in `host[:port]`, or an empty string if that is malformed."""
    found = _HOST.fullmatch(host.strip().lower())
    return (found[1] or found[2]) if found else ""
