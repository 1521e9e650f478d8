"""A small wiki. Run as many copies as you like: all that they share is in raftcache.

    raftcache dev --detach
    RAFTCACHE_ENDPOINTS=127.0.0.1:7400 python examples/python/wiki.py 8000

    curl -N localhost:8000/changes                              a watch, as server-sent events
    curl -c jar -d ada localhost:8000/login                     a session with a sliding TTL
    curl -b jar -d 'Hello' localhost:8000/pages/home            adds a paragraph: a rate limit, a lock, an invalidation
    curl localhost:8000/pages/home                              @cached
    curl -b jar -d '' localhost:8000/logout

It uses the standard library's HTTP server, and asks for no password: keep it on localhost.
"""

import html
import math
import re
import secrets
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from http.cookies import SimpleCookie
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import raftcache
from raftcache import cached, codecs, ops

SESSION_TTL = timedelta(minutes=30)
EDITS_PER_HOUR = 10
BODY_BYTES_MAX = 10_000
PAGE = re.compile(r"/pages/(\w{1,64})")

rc = raftcache.Client.from_env()


def paragraphs_of(entry: raftcache.Entry | None) -> list[dict[str, str]]:
    return codecs.JSON.decode(entry.value) if entry else []


@cached(rc, key="wiki:html:{page}", ttl=3600, stale_ttl=60, negative_ttl=60)
def render(page: str) -> str | None:
    """Renders a page as HTML, or returns None if it does not exist. It stands for expensive work, which one copy of the
    wiki does for all.
    """
    entry = rc.get(f"wiki:page:{page}")
    lines = [f"<p>{html.escape(each['text'])} ({html.escape(each['by'])})</p>\n" for each in paragraphs_of(entry)]
    return f"{''.join(lines)}<footer>rendered {datetime.now(UTC)}</footer>" if lines else None


def add_paragraph(page: str, *, text: str, user: str) -> None:
    """Appends a paragraph to a page under the page's lock. The read carries the fencing token, too, so that an earlier
    editor who stalled can no longer write.
    """
    key = f"wiki:page:{page}"
    with rc.lock(key, ttl=30, wait=60) as lock:
        (entry,) = rc.txn(then=[ops.get(key)], guard=lock.guard).results
        rc.put(key, codecs.JSON.encode([*paragraphs_of(entry), {"text": text, "by": user}]), guard=lock.guard)
        render.invalidate(page)


def seconds_to_wait(user: str) -> int:
    """Counts an edit against the user's rate limit. Returns 0 if it is allowed, and otherwise the seconds until the
    limit resets.
    """
    try:
        rc.incr(f"wiki:edits:{user}", maximum=EDITS_PER_HOUR, ttl=3600)
    except raftcache.ConditionFailed as refusal:
        return math.ceil(refusal.current.ttl) if refusal.current else 1
    return 0


class Wiki(BaseHTTPRequestHandler):
    """The handler of one HTTP request to the wiki."""

    def handle(self) -> None:
        try:
            super().handle()
        except raftcache.RaftCacheError as error:
            self.answer(HTTPStatus.SERVICE_UNAVAILABLE, error.reason)

    def do_GET(self) -> None:
        if self.path == "/changes":
            self.stream_changes()
        elif (page := PAGE.fullmatch(self.path)) and (text := render(page[1])):
            self.answer(HTTPStatus.OK, text)
        else:
            self.answer(HTTPStatus.NOT_FOUND)

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "0")
        if not length.isdecimal() or int(length) > BODY_BYTES_MAX:
            self.answer(HTTPStatus.BAD_REQUEST)
            return
        body = self.rfile.read(int(length)).decode(errors="replace")
        cookie = SimpleCookie(self.headers.get("Cookie", "")).get("session")
        if self.path == "/login":
            self.log_in(body[:64])
        elif not cookie or not (session := rc.get(f"wiki:session:{cookie.value[:64]}")):
            self.answer(HTTPStatus.UNAUTHORIZED)
        elif self.path == "/logout":
            rc.delete(session.key)
            self.answer(HTTPStatus.OK)
        elif not (page := PAGE.fullmatch(self.path)):
            self.answer(HTTPStatus.NOT_FOUND)
        elif seconds := seconds_to_wait(session.value.decode()):
            self.answer(HTTPStatus.TOO_MANY_REQUESTS, headers={"Retry-After": str(seconds)})
        else:
            add_paragraph(page[1], text=body, user=session.value.decode())
            self.answer(HTTPStatus.OK)

    def log_in(self, user: str) -> None:
        """Creates a session and sets its cookie. The TTL is sliding, so each read of the session restarts it."""
        token = secrets.token_urlsafe()
        rc.put(f"wiki:session:{token}", user.encode(), ttl=SESSION_TTL, sliding=True)
        self.answer(HTTPStatus.OK, headers={"Set-Cookie": f"session={token}; HttpOnly; SameSite=Strict"})

    def stream_changes(self) -> None:
        """Streams the names of pages as any copy of the wiki edits them. A periodic comment detects a reader that has
        disconnected.
        """
        with rc.watch(prefix="wiki:page:") as watch, suppress(ConnectionError, raftcache.RaftCacheError):
            self.answer(HTTPStatus.OK, ": watching\n", {"Content-Type": "text/event-stream"})
            while True:
                event = watch.get(timeout=15)
                self.wfile.write(b"data: %b\n\n" % event.key.removeprefix(b"wiki:page:") if event else b":\n\n")

    def answer(self, status: HTTPStatus, text: str = "", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {"Content-Type": "text/html; charset=utf-8", **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(f"{text or status.phrase}\n".encode())


if __name__ == "__main__":
    port = int(sys.argv[1]) if len(sys.argv) > 1 else 8000
    with rc, ThreadingHTTPServer(("127.0.0.1", port), Wiki) as server, suppress(KeyboardInterrupt):
        print(f"listening on 127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
