"""Who gets what from a node's admin port while access control is on."""

import asyncio
import json
import shutil
import ssl
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from http.cookies import Morsel, SimpleCookie
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftcache.auth.authorizer import TableState
from raftcache.auth.hashing import new_token, token_digest, token_id_of
from raftcache.auth.login import Login
from raftcache.auth.password_verifier import ATTEMPTS_WAITING_MAX
from raftcache.auth.roles import BUILTIN_ROLES, Access, KeyGrant, Privilege, Role
from raftcache.auth.table import AuthTable
from raftcache.config.settings import Config, ConsoleSection, TlsSection
from raftcache.server.http.application import live
from raftcache.server.http.console_sessions import SESSION_SECONDS, SESSIONS_PER_USER_MAX, ConsoleSessions
from raftcache.server.http.readiness import ReadinessCheck
from raftcache.server.http.supervisor_pages import supervisor_application
from raftcache.server.http.supervisor_socket import new_node_socket
from raftcache.server.system import dev_ca
from tests.framework.auth import ADDRESS, AuthBench, cheap_hash, password_of, prefix_role
from tests.framework.fakes.clock import ManualClock
from tests.framework.network.admin_port import (
    AdminPort,
    RawClient,
    Response,
    ScrapesByTurn,
    basic,
    bearer,
    fake_documents,
    node_pages,
    serving,
)
from tests.framework.network.raw_http2_node import until

PUBLIC = {
    "GET /livez": 200,
    "GET /readyz": 503,
    "GET /": 200,
    "GET /console.css": 200,
    "GET /console.js": 200,
    "GET /elements.js": 200,
    "GET /keys.js": 200,
    "GET /views.js": 200,
    "GET /icon.svg": 200,
    "POST /api/v1/logout": 204,
}
"""The routes that everybody may use, with their statuses."""
FOR_MONITORS = {
    "GET /metrics": 200,
    "GET /version": 200,
    "GET /api/v1/cluster": 200,
    "GET /api/v1/events": 200,
    "GET /api/v1/jobs": 200,
    "GET /api/v1/load": 200,
    "GET /api/v1/namespaces": 200,
    "GET /api/v1/clients": 200,
    "GET /api/v1/keys": 200,
    "GET /api/v1/key": 200,
    "GET /api/v1/session": 200,
    "POST /api/v1/login": 204,
}
"""The routes that need the privilege `monitor`, with their statuses for those who have it."""
RIGHTS: dict[str, str | Role] = {
    **{name: name for name in BUILTIN_ROLES},
    **{f"privilege {each}": Role(privileges=(each,)) for each in Privilege if each is not Privilege.ADMIN},
    **{f"access {each}": prefix_role(b"", each) for each in Access},
    "prefix": prefix_role(b"m:"),
    "none": Role(),
}
"""Every kind of right that a user can have."""
MONITORING_RIGHTS = {"admin", "operator", "monitor", "backup", "privilege monitor"}
FROM_SCRIPT = "X-Requested-With: test\r\n"
HOT_KEYS = (("shop", b"m:1"), ("shop", b"other"), ("bank", b"m:1"), (None, b"m:1"))


@dataclass
class Guarded:
    """A node's admin port with access control on, and the user `ada`, who may monitor."""

    bench: AuthBench
    clock: ManualClock
    port: AdminPort
    client: RawClient

    async def ask(self, method: str, path: str, headers: str = "") -> Response:
        """Sends a request as the console's script would, and lets passwords be checked until its response is there."""
        async with asyncio.TaskGroup() as tasks:
            asking = tasks.create_task(self.client.ask(method, path, FROM_SCRIPT + headers), name="ask")
            while not asking.done():
                self.bench.scheduler.run()
                await asyncio.sleep(0)
        return asking.result()

    async def sign_in(self, credentials: str) -> str:
        """Signs in to the console, and returns the header line that presents the session's cookie."""
        cookie = cookie_of(await self.ask("POST", "/api/v1/login", credentials))
        return f"Cookie: {cookie.key}={cookie.value}\r\n"

    async def status(self, headers: str) -> int:
        """Returns the status of a request for a document of the console."""
        return (await self.ask("GET", "/api/v1/cluster", headers))[0]

    async def assert_routes(self, headers: str, refusal: int | None) -> None:
        """Asserts that all routes serve a caller with these headers, or that all but the public ones respond with the
        status `refusal` and nothing of the cluster gets out.
        """
        for route, served in (FOR_MONITORS | PUBLIC).items():
            method, path = route.split()
            status, fields, body = await self.ask(method, f"{path}?verbose", headers)
            assert (route, served if route in PUBLIC else refusal or served) == (route, status)
            assert (status == 401) == ("www-authenticate" in fields)
            if method == "GET":
                assert status == (await self.ask("HEAD", path, headers))[0]
            if refusal is not None:
                assert b"confidential" not in body
                assert route in PUBLIC or (["error"], False) == (list(json.loads(body)), "set-cookie" in fields)
            elif path in ("/readyz", "/metrics", "/api/v1/cluster"):
                assert b"confidential" in body


def cookie_of(response: Response) -> Morsel[str]:
    """Returns the one cookie that `response` sets."""
    (cookie,) = SimpleCookie(response[1]["set-cookie"]).values()
    return cookie


@pytest.fixture
async def guarded(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Guarded]:
    fake_documents(monkeypatch, *HOT_KEYS)
    clock = ManualClock()
    bench = AuthBench(clock)
    bench.add_user("ada", "monitor")
    pages = node_pages(
        node=Mock(clock=clock, node=1),
        authorizer=bench.authorizer,
        metrics=lambda accept: ("text/plain", b"confidential 1\n"),
        checks=[ReadinessCheck("leaders", False, "confidential")],
    )
    async with serving(pages) as port:
        yield Guarded(bench, clock, port, await port.open())


# --- Every route with every kind of right -----------------------------------------------------------------------------


def test_the_matrix_has_every_route() -> None:
    """A route that is added to the application fails here until it is listed with the right that it needs."""
    routes = {
        f"{each.method.replace('HEAD', 'GET')} {each.resource.canonical}" for each in node_pages().app.router.routes()
    }
    assert set(PUBLIC | FOR_MONITORS) == routes


@pytest.mark.slow
@pytest.mark.parametrize("right", RIGHTS)
async def test_every_route_serves_only_those_who_may_monitor(guarded: Guarded, right: str) -> None:
    """No other right opens a route, be it presented by token or by password."""
    guarded.bench.add_user("bob", RIGHTS[right])
    for credentials in (bearer(guarded.bench.tokens["bob"]), basic("bob", password_of("bob"))):
        await guarded.assert_routes(credentials, None if right in MONITORING_RIGHTS else 403)


@pytest.mark.slow
async def test_every_route_refuses_strangers(guarded: Guarded) -> None:
    """Missing, wrong, cut and expired credentials get status 401, also on a connection that was just served."""
    bench = guarded.bench
    bench.add_user("late", "admin", expires_ms=guarded.clock.wall_ms())
    for credentials in (
        "",
        bearer(bench.tokens["ada"][:-1]),
        bearer(bench.tokens["late"]),
        basic("ada", b"not the password"),
        basic("nobody", password_of("ada")),
        "Authorization: Digest é\r\n",
        'Cookie: raftcache-session-1=guessed; "é\r\n',
    ):
        assert 200 == await guarded.status(bearer(bench.tokens["ada"]))
        await guarded.assert_routes(credentials, 401)


@pytest.mark.slow
async def test_an_expired_table_still_admits_monitoring(guarded: Guarded) -> None:
    """Operators can sign in and look while the catalog is lost; without any table only the node's own token works."""
    authorizer, secret = guarded.bench.authorizer, new_token()
    authorizer.set_node_secrets([token_digest(secret)])
    authorizer.set_table(authorizer.table, TableState.EXPIRED)
    await guarded.assert_routes(basic("ada", password_of("ada")), None)
    await guarded.assert_routes("", 401)
    authorizer.set_table(authorizer.table, TableState.MISSING)
    await guarded.assert_routes(basic("ada", password_of("ada")), 503)
    await guarded.assert_routes(bearer(secret), None)


async def test_a_route_that_declares_nothing_is_closed() -> None:
    """Access is denied by default."""
    pages = node_pages(authorizer=AuthBench().authorizer)
    pages.app.router.add_get("/new", live)
    async with serving(pages) as port:
        assert 401 == (await (await port.open()).get("/new"))[0]


async def test_probes_leave_no_audit_record_and_a_scraper_one(guarded: Guarded) -> None:
    """A scraper signs in once for each connection, and a refusal names its path."""
    for path, headers in [("/readyz", ""), ("/livez", ""), ("/metrics", bearer(guarded.bench.tokens["ada"]))] * 3:
        await guarded.ask("GET", path, headers)
    await guarded.ask("GET", "/metrics?secret")
    records = [json.loads(line) for line in guarded.bench.audit_lines]
    assert ("refusal", "http /metrics") == (records[-1]["event"], records[-1]["action"])
    assert [("sign_in", "ada")] == [(each["event"], each["user"]) for each in records[:-1]]


# --- Key names --------------------------------------------------------------------------------------------------------


async def test_hot_keys_are_named_as_far_as_the_user_may_read_them(guarded: Guarded) -> None:
    """Users who share one cached document each see their own keys, and nobody sees any by an expired table."""
    bench = guarded.bench
    bench.add_user("reader", "monitor", Role((KeyGrant(Access.READ, "shop", b"m:"),)))
    bench.add_user("writer", "monitor", prefix_role(b"", Access.WRITE))

    async def names(user: str) -> list[str | None]:
        body = (await guarded.ask("GET", "/api/v1/load", bearer(bench.tokens[user])))[2]
        return [each["key"] for each in json.loads(body)["hot_keys"]]

    assert ["m:1", "other", "m:1", "m:1"] == await names("root")
    assert ["m:1", None, None, None] == await names("reader")
    assert [None] * 4 == await names("writer") == await names("ada")
    bench.authorizer.set_table(bench.authorizer.table, TableState.EXPIRED)
    assert [None] * 4 == await names("root")


async def test_the_setting_can_hide_key_names_from_everybody(guarded: Guarded) -> None:
    """`console.key_names = never` holds for administrators too."""
    config = Config(console=ConsoleSection(key_names="never"))
    async with serving(node_pages(config=config, authorizer=guarded.bench.authorizer)) as port:
        body = (await (await port.open()).get("/api/v1/load", bearer(guarded.bench.tokens["root"])))[2]
    assert {None} == {each["key"] for each in json.loads(body)["hot_keys"]}


# --- Sessions ---------------------------------------------------------------------------------------------------------


async def test_a_session_lasts_until_it_is_ended_or_expires(guarded: Guarded) -> None:
    """The cookie is new at each sign-in and hidden from scripts, and a copy of it is worthless after signing out."""
    credentials = basic("ada", password_of("ada"))
    cookie = cookie_of(await guarded.ask("POST", "/api/v1/login", credentials))
    assert (True, "Strict", "", "/") == (cookie["httponly"], cookie["samesite"], cookie["secure"], cookie["path"])
    first = await guarded.sign_in(credentials)
    second = await guarded.sign_in(credentials + first)
    assert (401, 200) == (await guarded.status(first), await guarded.status(second))
    assert {"user": "ada", "session": True} == json.loads((await guarded.ask("GET", "/api/v1/session", second))[2])
    assert 400 == (await guarded.ask("POST", "/api/v1/login", second))[0], "a session cannot renew itself"
    assert "0" == cookie_of(await guarded.ask("POST", "/api/v1/logout", second))["max-age"]
    assert 401 == await guarded.status(second)
    third = await guarded.sign_in(basic("", guarded.bench.tokens["ada"]))
    guarded.clock.advance_ms(1000 * SESSION_SECONDS - 1)
    assert 200 == await guarded.status(third)
    guarded.clock.advance_ms(1)
    assert 401 == await guarded.status(third)


def with_passwords(table: AuthTable, *passwords: bytes) -> AuthTable:
    """Returns the table in which `ada` has these passwords."""
    return table.with_changed_user("ada", replace(table.user("ada"), password_hashes=tuple(map(cheap_hash, passwords))))


@pytest.mark.parametrize(
    ("by_token", "revoke", "expected"),
    [
        (False, lambda table, token: table.without_user("ada"), 401),
        (False, lambda table, token: with_passwords(table, b"a new password"), 401),
        (True, lambda table, token: table.without_token(token_id_of(token)), 401),
        (True, lambda table, token: table.with_changed_user("ada", replace(table.user("ada"), roles=())), 403),
    ],
    ids=["user", "password", "token", "role"],
)
async def test_a_revocation_holds_for_open_sessions(
    guarded: Guarded, by_token: bool, revoke: Callable[[AuthTable, bytes], AuthTable], expected: int
) -> None:
    """The next request of a session is refused, and a session whose credentials were revoked never comes back."""
    bench = guarded.bench
    before, token = bench.authorizer.table, bench.tokens["ada"]
    session = await guarded.sign_in(bearer(token) if by_token else basic("ada", password_of("ada")))
    assert 200 == await guarded.status(session)
    bench.change(lambda table: revoke(table, token))
    assert expected == await guarded.status(session)
    bench.change(lambda _: before)
    assert (401 if expected == 401 else 200) == await guarded.status(session)


def test_a_user_can_evict_only_its_own_sessions() -> None:
    """Sessions are bounded for each user, and the expired ones are dropped."""
    clock, login = ManualClock(), Login(ADDRESS)
    sessions = ConsoleSessions(clock)
    ada = sessions.open("ada", login)
    eve = [sessions.open("eve", login) for _ in range(100)]
    assert [ada, *eve[-SESSIONS_PER_USER_MAX:]] == [each for each in (ada, *eve) if sessions.login_of(each)]
    assert 1 + SESSIONS_PER_USER_MAX == len(sessions)
    clock.advance_ms(1000 * SESSION_SECONDS)
    sessions.open("bob", login)
    assert 1 == len(sessions)


async def test_the_nodes_of_one_host_keep_their_cookies_apart(guarded: Guarded) -> None:
    """A browser sends the cookies of all ports to each, and is signed in at both nodes."""
    token = bearer(guarded.bench.tokens["ada"])
    first = cookie_of(await guarded.ask("POST", "/api/v1/login", token))
    async with serving(node_pages(node=Mock(clock=guarded.clock, node=2), authorizer=guarded.bench.authorizer)) as port:
        other = await port.open()
        second = cookie_of(await other.ask("POST", "/api/v1/login", FROM_SCRIPT + token))
        jar = {each.key: each.value for each in (first, second)}
        both = f"Cookie: {'; '.join(f'{name}={value}' for name, value in jar.items())}\r\n"
        assert (200, 200) == (await guarded.status(both), (await other.get("/version", both))[0])


async def test_another_site_can_neither_sign_a_browser_in_nor_out(guarded: Guarded) -> None:
    """A POST as a form would send it is refused, and the request for permission to add the missing header is too."""
    token = bearer(guarded.bench.tokens["ada"])
    session = await guarded.sign_in(token)
    for path, headers in (("/api/v1/login", token), ("/api/v1/logout", session)):
        status, fields, _ = await guarded.client.ask("POST", path, headers)
        assert (403, False) == (status, "set-cookie" in fields)
        preflight = "Origin: http://evil.example\r\nAccess-Control-Request-Method: POST\r\n"
        status, fields, _ = await (await guarded.port.open()).ask("OPTIONS", path, preflight)
        assert (405, []) == (status, [name for name in fields if name.startswith("access-control")])
    assert 200 == await guarded.status(session)


async def test_nobody_gets_a_session_while_access_control_is_off(guarded: Guarded) -> None:
    """Unchecked credentials are not stored, and the console names no user."""
    guarded.bench.change(lambda table: table.with_enabled(False))
    assert "set-cookie" not in (await guarded.ask("POST", "/api/v1/login", basic("root", b"anything")))[1]
    assert {"user": None, "session": False} == json.loads((await guarded.ask("GET", "/api/v1/session"))[2])


# --- Passwords --------------------------------------------------------------------------------------------------------


async def test_guesses_wait_while_others_are_served(guarded: Guarded) -> None:
    """Guesses are delayed and bounded even if the guesser hangs up, and the same user on another host is not."""
    scheduler = guarded.bench.scheduler
    assert 200 == await guarded.status(basic("ada", password_of("ada")))
    for number in range(ATTEMPTS_WAITING_MAX):
        guesser = await guarded.port.open(source="127.0.0.9")
        guesser.send(f"GET /readyz HTTP/1.0\r\n{basic('ada', b'guess %d' % number)}\r\n".encode())
        await until(lambda number=number: len(scheduler.pending) > number)
        await guesser.close()
    assert scheduler.delays_ns[-1] > 0
    guesser = await guarded.port.open(source="127.0.0.9")
    assert 429 == (await guesser.ask("POST", "/api/v1/login", FROM_SCRIPT + basic("ada", b"one more")))[0]
    assert 200 == (await (await guarded.port.open()).get("/metrics", basic("ada", password_of("ada"))))[0]
    scheduler.run()


async def test_a_connection_signs_in_again_when_its_password_is_valid_again(guarded: Guarded) -> None:
    """A user who is deleted and added with the same password between two scrapes is served, but its session is over."""
    credentials = basic("ada", password_of("ada"))
    cookie = await guarded.sign_in(credentials)
    guarded.bench.change(lambda table: table.without_user("ada"))
    guarded.bench.add_user("ada", "monitor")
    assert [200, 401] == [await guarded.status(credentials), await guarded.status(cookie)]


async def test_scrapes_that_wait_for_one_password_do_not_go_on_at_once() -> None:
    """Each event-loop iteration renders the metrics once, also when one check of a password releases many requests."""
    bench, metrics = AuthBench(), ScrapesByTurn()
    async with serving(node_pages(authorizer=bench.authorizer, metrics=metrics)) as port:
        clients = [await port.open() for _ in range(10)]
        for client in clients:
            client.send(f"GET /metrics HTTP/1.0\r\n{basic('root', password_of('root'))}\r\n".encode())
        await until(lambda: all(each.last_login for each in port.server.connections))
        bench.scheduler.run()
        assert [200] * 10 == [(await client.response())[0] for client in clients]
    assert (10, 1) == (len(metrics.counts), bench.scheduler.hashed)


# --- TLS --------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with an authority, and certificates for a node and for a client, both named `ada`."""
    directory = tmp_path_factory.mktemp("certificates")
    dev_ca.create_authority(directory)
    dev_ca.issue_node(directory, "ada")
    dev_ca.issue_client(directory, "ada")
    return directory


def with_tls(directory: Path, client_auth: str) -> Config:
    """Returns settings with the certificates of `directory` on the admin port."""
    certificate, key, authority = (str(directory / name) for name in ("node-ada.crt", "node-ada.key", "ca.crt"))
    return Config(tls=TlsSection(cert=f"admin={certificate}", key=key, ca=authority, client_auth=client_auth))


def dialing(directory: Path, certificate: str = "") -> ssl.SSLContext:
    """Returns a client's context that trusts the authority in `directory`, and presents the named certificate."""
    context = ssl.create_default_context(cafile=directory / "ca.crt")
    if certificate:
        context.load_cert_chain(directory / f"{certificate}.crt", directory / f"{certificate}.key")
    return context


@pytest.mark.slow
@pytest.mark.parametrize("supervised", [False, True])
@pytest.mark.parametrize(
    ("client_auth", "expected"),
    [("required", [200, 401, None]), ("optional", [200, 401, 401]), ("off", [401, 401, 401])],
)
async def test_a_client_certificate_signs_in(
    certificates: Path, supervised: bool, client_auth: str, expected: list[int | None]
) -> None:
    """A user's certificate counts where one is asked for, a node's never, and a required one cannot be left out."""
    bench, config = AuthBench(), with_tls(certificates, client_auth)
    bench.change(lambda table: table.with_new_user("ada", roles=("monitor",), certificate_name="ada"))
    private, statuses = new_node_socket(), list[int | None]()
    host = supervisor_application(config, lambda: {".1": private.getsockname()})
    async with serving(node_pages(authorizer=bench.authorizer), config) as node, serving(host, config) as supervisor:
        await node.server.serve_supervisor(private)
        for certificate in ("client-ada", "node-ada", ""):
            try:
                client = await (supervisor if supervised else node).open(tls=dialing(certificates, certificate))
                statuses.append((await client.get("/metrics"))[0])
            except (OSError, EOFError):
                statuses.append(None)
    assert expected == statuses


async def test_https_follows_renewed_certificates(certificates: Path, tmp_path: Path) -> None:
    """New connections get the new certificate and open ones stay; cookies and redirects are for HTTPS alone."""
    directory, bench = shutil.copytree(certificates, tmp_path / "tls"), AuthBench()
    config = with_tls(directory, "off")
    host = supervisor_application(config, lambda: {".1": b""})
    async with serving(node_pages(authorizer=bench.authorizer), config) as port, serving(host, config) as supervisor:
        assert (await (await supervisor.open(tls=dialing(directory))).get("/"))[1]["location"].startswith("https://")
        old, renewed = await port.open(tls=dialing(directory)), asyncio.Event()
        port.server.certificates.watch(renewed.set, Mock())
        dev_ca.create_authority(directory, force=True)
        dev_ca.issue_node(directory, "ada", force=True)
        port.server.certificates.reload()
        await renewed.wait()
        port.server.certificates.stop()
        for client in (old, await port.open(tls=dialing(directory))):
            cookie = cookie_of(await client.ask("POST", "/api/v1/login", FROM_SCRIPT + bearer(bench.tokens["root"])))
            assert (True, "__Host-raftcache-session-1") == (cookie["secure"], cookie.key)
