"""Finds the credentials of a request to a node's admin port, and asks the `Authorizer` about them.

The first of these that a request has counts: an Authorization header, the cookie of a console session, and a client
certificate.

Rules of this file:
- Every route needs the privilege `monitor`, unless it is declared public.
- Browsers send cookies and certificates unasked, also for a hostile page (CSRF). So a POST needs the header
  `X-Requested-With`, which a page of another origin can set only with a permission (CORS) that this port never gives.
- Status 401 offers only the scheme Bearer, though Basic is accepted. A browser would answer an offer of Basic with a
  dialog of its own, and go on sending that password after its user has signed out.
"""

import json
import re

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler

from raftcache.auth.authorizer import Authorizer
from raftcache.auth.login import Login, login_from_header
from raftcache.auth.password_wait import wait_for_password_check
from raftcache.auth.permissions import Permissions
from raftcache.auth.roles import Privilege
from raftcache.clock import Clock
from raftcache.errors import Overloaded, PermissionDenied, RaftCacheError, Unauthenticated, Unavailable
from raftcache.model.ids import NodeId
from raftcache.server.http.application import caller_of, connection_of
from raftcache.server.http.console_sessions import SESSION_SECONDS, ConsoleSessions
from raftcache.server.http.supervisor_socket import ACCESS_HEADER, CALLER_HEADER

CSRF_HEADER = "X-Requested-With"
"""The header that every POST must have, with any value, to show that no page of another origin has sent it."""

_LOGIN = web.RequestKey("login", Login)
"""The key under which a request keeps its `Login`, once that has been found."""


class RequestAccess:
    """The middleware that admits requests to the admin port, and the handlers for signing in and out."""

    def __init__(self, authorizer: Authorizer, clock: Clock, node: NodeId) -> None:
        self.public: set[web.AbstractResource | None] = set()
        """The routes that everybody may use."""
        self._authorizer = authorizer
        self._sessions = ConsoleSessions(clock)
        self._node = node

    @web.middleware
    async def admit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Passes `request` to `handler` if its route is public or its caller may monitor the cluster.

        Otherwise it responds with status 401 (not signed in), 403 (not allowed), 429 (too many passwords are waiting to
        be checked) or 503 (this node's users and roles are missing or may be out of date), and the reason as JSON.
        """
        if request.method not in (hdrs.METH_GET, hdrs.METH_HEAD) and CSRF_HEADER not in request.headers:
            return web.json_response({"error": f"a POST request must have the header {CSRF_HEADER}"}, status=403)
        try:
            if request.match_info.route.resource not in self.public:
                login = await self._checked_login(request)
                self._authorizer.require_privilege(login, f"http {request.path}", Privilege.MONITOR)
                connection_of(request).on_signed_in()
            response = await handler(request)
        except (Unauthenticated, PermissionDenied, Overloaded, Unavailable) as error:
            response = self._refusal(request, error)
        if connection_of(request).from_supervisor:
            verdict = "granted" if await self.may_monitor(request) else "denied"
            response.headers[ACCESS_HEADER] = verdict if self._authorizer.enabled or verdict == "denied" else "off"
        return response

    async def may_monitor(self, request: web.Request) -> bool:
        """Returns whether the caller may monitor. It audits no refusal, because probes would flood the log."""
        return self._authorizer.may_monitor(await self._checked_login(request))

    def login(self, request: web.Request) -> Login:
        """Returns the credentials of a request that `admit` has let through to a route that is not public."""
        return request[_LOGIN]

    def permissions(self, request: web.Request) -> Permissions | None:
        """Returns the rights on keys that the caller of an admitted request has now, or None if it has been signed out
        meanwhile, or this node's copy of the users and roles is too old to tell.
        """
        try:
            return self._authorizer.permissions(request[_LOGIN], f"http {request.path}")
        except RaftCacheError:
            return None

    # --- The console's sessions ---

    async def show_session(self, request: web.Request) -> web.Response:
        """Responds with the caller's user, or null without access control, and whether it has a console session."""
        user = self._authorizer.user_name(request[_LOGIN]) if self._authorizer.enabled else None
        return web.json_response({"user": user, "session": self._session_login(request) is request[_LOGIN]})

    async def sign_in(self, request: web.Request) -> web.Response:
        """Begins a console session with the credentials in the Authorization header, and sets its cookie. It does
        nothing while access control is off, because the console then needs no credentials.
        """
        if not request.headers.get(hdrs.AUTHORIZATION):
            return web.json_response({"error": "send the credentials in the Authorization header"}, status=400)
        response = web.Response(status=204)
        if self._authorizer.enabled:
            self._sessions.close(self._session_id(request))
            session_id = self._sessions.open(self._authorizer.user_name(request[_LOGIN]), request[_LOGIN])
            self._set_cookie(request, response, session_id, SESSION_SECONDS)
        return response

    async def sign_out(self, request: web.Request) -> web.Response:
        """Ends the caller's console session, if it has one, and deletes its cookie."""
        self._sessions.close(self._session_id(request))
        response = web.Response(status=204)
        self._set_cookie(request, response, "", 0)
        return response

    def _cookie_name(self, request: web.Request) -> str:
        """Returns the name of this node's session cookie.

        The name contains the node's id, because a browser sends a cookie to all ports of a host. Under TLS it begins
        with `__Host-`, so that browsers let neither another host nor a plain HTTP page set the cookie.
        """
        return f"{'__Host-' if request.secure else ''}raftcache-session-{self._node}"

    def _set_cookie(self, request: web.Request, response: web.Response, value: str, seconds: int) -> None:
        """Lets `response` set the session cookie to `value` for `seconds`. Scripts and other sites cannot use it."""
        name = self._cookie_name(request)
        response.set_cookie(name, value, max_age=seconds, httponly=True, samesite="Strict", secure=request.secure)

    def _session_id(self, request: web.Request) -> str:
        # Not `request.cookies`, which parses them all: a stranger can send thousands in each request.
        found = re.search(rf"(?:^|; ){self._cookie_name(request)}=([^;]*)", request.headers.get(hdrs.COOKIE, ""))
        return found[1] if found else ""

    def _session_login(self, request: web.Request) -> Login | None:
        """Returns the credentials of the request's console session, or None if it has none that is still open."""
        return self._sessions.login_of(self._session_id(request))

    # --- Credentials ---

    async def _checked_login(self, request: web.Request) -> Login:
        """Returns the credentials of `request`, after waiting for the check of their password if that is due."""
        if _LOGIN not in request:
            login = request[_LOGIN] = self._find_login(request)
            if await wait_for_password_check(self._authorizer, login):
                await connection_of(request).server.wait_for_turn()
        return request[_LOGIN]

    def _find_login(self, request: web.Request) -> Login:
        """Returns the login from the request's Authorization header, console session or certificate, in that order."""
        header = request.headers.get(hdrs.AUTHORIZATION, "")
        if not header and (login := self._session_login(request)) is not None:
            return login
        connection = connection_of(request)
        if connection.from_supervisor:
            address, names = json.loads(request.headers[CALLER_HEADER])
        else:
            address, names = caller_of(request)
        given = (address, header.encode(errors="surrogateescape"), tuple(names))
        if not header and not names:
            return Login(address)
        last = connection.last_login
        if last is None or last[0] != given or not self._authorizer.is_reusable(last[1]):
            last = connection.last_login = given, login_from_header(*given)
        return last[1]

    def _refusal(self, request: web.Request, error: RaftCacheError) -> web.Response:
        """Returns the response for `error`, and ends a console session whose credentials are no longer valid."""
        document = {"error": error.message}
        if isinstance(error, Unauthenticated):
            if self._session_login(request) is request.get(_LOGIN):
                self._sessions.close(self._session_id(request))
            return web.json_response(document, status=401, headers={hdrs.WWW_AUTHENTICATE: 'Bearer realm="raftcache"'})
        status = 403 if isinstance(error, PermissionDenied) else 429 if isinstance(error, Overloaded) else 503
        return web.json_response(document, status=status)
