"""Signing in at the Redis ports, switching access control on, and what a revocation does to open connections."""

import socket
from dataclasses import replace

import pytest

from raftcache.auth.authorizer import TableState
from raftcache.auth.password_verifier import ATTEMPTS_WAITING_MAX
from raftcache.auth.roles import Access, Privilege, Role
from raftcache.auth.table import AuthTable
from raftcache.config.settings import RedisSection
from raftcache.redis.runtime.pausing import AT_ONCE_MAX
from tests.framework.auth import password_of, prefix_role
from tests.framework.gateway.redis_servers import LONG_DEADLINE, SecuredServers, Wire, packed

NOAUTH = "NOAUTH Authentication required."
WRONGPASS = "WRONGPASS invalid username-password pair or user is disabled."
ADA = [b"AUTH", b"ada", password_of("ada")]
DEFAULT = [b"AUTH", b"default", password_of("default")]

LIKE_REDIS = """
GET m:a;NOSUCH a;GET;CLIENT nosuch;ACL WHOAMI;MULTI;EXEC;SUBSCRIBE m:a;PING
HELLO;HELLO 3;HELLO 4;HELLO 3 SETNAME a;HELLO 3 AUTH ada;HELLO 3 AUTH ada wrong;HELLO 3 AUTH nobody wrong;GET m:a
AUTH;AUTH wrong;AUTH ada wrong;AUTH nobody wrong;AUTH ada ADA extra;AUTH default ADA;GET m:a
AUTH DEFAULT;ACL WHOAMI;AUTH ada wrong;ACL WHOAMI;HELLO 3 AUTH ada wrong;GET m:a;RESET;GET m:a
AUTH default DEFAULT;ACL WHOAMI;AUTH ada ADA;ACL WHOAMI;ACL WHOAMI a;ACL
AUTH ada ADA;GET o:a;MGET m:a o:a;SUBSCRIBE o:a;PSUBSCRIBE *;PUBLISH o:a b;FLUSHALL;CONFIG SET notify-keyspace-events AKE
AUTH ada ADA;MULTI;GET m:a;GET o:a;EXEC;MULTI;AUTH DEFAULT;ACL WHOAMI;EXEC;GET o:a
""".strip().splitlines()
"""Pipelines that are compared with Redis. ADA and DEFAULT stand for the passwords of those users."""


@pytest.fixture
def servers() -> SecuredServers:
    servers = SecuredServers()
    servers.auth.add_user("ada", prefix_role(b"m:"), Role(privileges=(Privilege.SCRIPTS,)))
    servers.auth.add_user("default", "readwrite")
    return servers


def received(wire: Wire) -> list[object]:
    """Returns the messages that have reached a subscriber, after a few ticks in which more may come."""
    for _ in range(3):
        wire.servers.tick()
    return [message[-1] for message in wire.replies(len(wire._replies))]


def test_replies_are_those_of_redis_with_the_same_users(servers: SecuredServers, redis: socket.socket) -> None:
    """They are the same word for word, except that NOPERM goes on to name the user and the missing right."""
    words = {"ADA": password_of("ada"), "DEFAULT": password_of("default")}
    rules = [b"on", b">" + words["ADA"], b"~m:*", b"&m:*", b"+@all", b"-flushall", b"-config"]
    redis.sendall(packed([b"ACL", b"SETUSER", b"ada", *rules], [b"CONFIG", b"SET", b"requirepass", words["DEFAULT"]]))
    with redis.makefile("rb") as lines:
        assert [b"+OK\r\n"] * 2 == [lines.readline(), lines.readline()]
    for line in LIKE_REDIS:
        commands = [[words.get(word, word.encode()) for word in each.split()] for each in f"{line};QUIT".split(";")]
        with socket.create_connection(redis.getpeername()) as connection:
            # In a pipeline, Redis forgets to reply to a wrong password.
            replies = [connection.sendall(packed(each)) or connection.recv(1 << 16) for each in commands]
        expected = b"".join(replies).splitlines()
        wire = servers.anonymous()
        wire.pipeline(*commands)
        assert expected == [each.partition(b": user ada may not ")[0] for each in wire.received.splitlines()], line


@pytest.mark.slow
@pytest.mark.parametrize("form", ["AUTH", "AUTH ada", "AUTH default", "HELLO 3 AUTH ada", "HELLO 2 AUTH default"])
def test_a_token_signs_in_wherever_a_password_can_stand(servers: SecuredServers, form: str) -> None:
    """A truncated token does not."""
    words, token = form.encode().split(), servers.auth.tokens["ada"]
    replies = servers.anonymous().pipeline([*words, token[:-1]], "ACL WHOAMI", [*words, token], "ACL WHOAMI")
    assert [WRONGPASS, NOAUTH, b"ada"] == [*replies[:2], replies[3]]


def test_a_failed_hello_changes_nothing(servers: SecuredServers) -> None:
    """Neither a wrong password nor a bad option behind a right one changes the user, the protocol or the name."""
    wire = servers.signed_in("default")
    wire.pipeline("HELLO 3 SETNAME new AUTH ada wrong", [b"HELLO", b"3", *ADA, b"SETNAME", b"a b"])
    assert all(part in wire.call("CLIENT INFO") for part in (b" name= ", b" user=default ", b" resp=2 "))


def test_a_certificate_signs_in_until_a_password_replaces_it(servers: SecuredServers) -> None:
    """RESET returns to the certificate's user."""
    servers.auth.change(lambda table: table.with_new_user("app", roles=("readonly",), certificate_name="app.test"))
    wire = servers.anonymous()
    wire.connection.certificate_names = ("app.test",)
    replies = wire.pipeline("RESET", "ACL WHOAMI", "AUTH wrong", "ACL WHOAMI", ADA, "ACL WHOAMI", "RESET", "ACL WHOAMI")
    assert [b"app", b"app", b"ada", b"app"] == replies[1::2]


def test_no_reply_or_audit_line_repeats_a_password(servers: SecuredServers) -> None:
    """That holds for a password in the wrong place too."""
    wire = servers.signed_in("root")
    wire.pipeline("AUTH hunter2", "AUTH hunter2 ada", "AUTH a b hunter2", "HELLO 3 AUTH ada my hunter2")
    wire.pipeline("MIGRATE h 1 k 0 1 AUTH hunter2", "CONFIG SET requirepass hunter2", "CLIENT LIST", "INFO ALL")
    assert "`raftcache auth user`" in wire.call("ACL SETUSER ada on >hunter2")
    assert "hunter2" not in wire.received.decode() + "".join(servers.auth.audit_lines)


def test_while_access_control_is_off_auth_is_checked_as_in_valkey(servers: SecuredServers) -> None:
    """A failure changes nothing, and a user `default` that does not exist takes any password if it is named."""
    open_without_default(servers)
    wire = servers.anonymous()
    wrong = ("AUTH a b", "HELLO 2 AUTH a b", "AUTH ada wrong", "AUTH rct_0_0", "AUTH default rct_0_0")
    assert [WRONGPASS] * 5 + [b"OK"] == wire.pipeline(*wrong, "SET o:a 1")
    assert wire.call("AUTH a").startswith("ERR AUTH <password> called without any password configured")
    assert [b"OK", b"OK", b"ada", b"1"] == wire.pipeline("AUTH default any", ADA, "ACL WHOAMI", "GET o:a")
    servers.auth.add_user("default")
    assert [WRONGPASS, WRONGPASS, b"OK"] == wire.pipeline("AUTH a", "AUTH default a", [b"AUTH", password_of("default")])


def test_while_access_control_is_off_a_connection_ends_with_its_password(servers: SecuredServers) -> None:
    """It does not go on as an anonymous one."""
    servers.switch(on=False)
    wire = servers.anonymous()
    wire.call(ADA)
    servers.auth.change(lambda table: table.with_changed_user("ada", replace(table.user("ada"), password_hashes=())))
    assert ([], True) == (received(wire), wire.closed)


def test_a_node_that_awaits_its_users_confirms_no_password(servers: SecuredServers) -> None:
    """AUTH waits for the users, and is then checked."""
    servers.auth.await_users()
    wire = servers.anonymous()
    wire.send("AUTH ada wrong")
    assert [] == received(wire)
    servers.switch(on=False)
    assert [WRONGPASS] == wire.replies(1)


def open_without_default(servers: SecuredServers) -> None:
    """Switches access control off and deletes the user `default`, so that `AUTH default ...` takes any password."""
    servers.switch(on=False)
    servers.auth.change(lambda table: table.without_user("default"))


def test_switching_on_checks_the_credentials_of_open_connections(servers: SecuredServers) -> None:
    """A pipeline and a transaction wait for the check and then succeed; wrong or no credentials get NOAUTH."""
    servers.switch(on=False)
    right, in_multi, wrong, without = (servers.anonymous() for _ in range(4))
    right.call(ADA)
    in_multi.pipeline(ADA, "MULTI", "INCR m:t")
    wrong.call("AUTH ada wrong")
    right.send(*["INCR m:n"] * 300)
    while b":1\r\n" not in right.received:
        assert servers.nodes[1].scheduler.step() or servers.nodes.deliver_mail() or servers.tick() is None
    servers.switch(on=True)
    in_multi.send("EXEC")
    assert (list(range(1, 301)), [[1]]) == (right.replies(300), in_multi.replies(1))
    assert right.call("GET o:a").startswith("NOPERM")
    assert (NOAUTH, [NOAUTH, b"OK", b"300"]) == (without.call("GET m:n"), wrong.pipeline("GET m:n", ADA, "GET m:n"))


def test_switching_on_in_the_middle_of_a_long_command_causes_no_error() -> None:
    """A command that is checked in steps was admitted when it started."""
    servers = SecuredServers(settings=replace(LONG_DEADLINE, turn_us=0))
    servers.auth.add_user("ada", prefix_role(b"m:"))
    servers.switch(on=False)
    wire = servers.anonymous()
    wire.call(ADA)
    wire.send("EXISTS" + " m:a" * (3 * AT_ONCE_MAX))
    while wire.connection.client.info.last_command != "exists":
        assert servers.nodes[1].scheduler.step()
    servers.switch(on=True)
    assert [0] == wire.replies(1)


def test_a_check_that_finds_no_room_is_tried_again(servers: SecuredServers) -> None:
    """Guesses from the same host delay a client whose password is right when access control is switched on, and no more."""
    closed = servers.auth.authorizer.table
    open_without_default(servers)
    wires = [servers.anonymous() for _ in range(ATTEMPTS_WAITING_MAX + 1)]
    for number, wire in enumerate(wires):
        wire.call(DEFAULT if wire is wires[-1] else f"AUTH default guess{number}")
    servers.auth.change(lambda _: closed)
    assert b"default" == wires[-1].call("ACL WHOAMI")


def test_messages_wait_while_the_password_of_a_subscriber_is_checked(servers: SecuredServers) -> None:
    """With the right password it misses none that it may read; with a wrong one it gets none and is disconnected."""
    servers.auth.set_roles("default", prefix_role(b"m:"))
    closed = servers.auth.authorizer.table
    open_without_default(servers)
    right, wrong, publisher = servers.anonymous(), servers.anonymous(), servers.signed_in("root")
    publisher.call("CONFIG SET notify-keyspace-events AKE")
    right.pipeline(DEFAULT, "SUBSCRIBE m:c", "SUBSCRIBE __keyevent@0__:set")
    wrong.pipeline("AUTH default wrong", "SUBSCRIBE m:c")
    servers.auth.change(lambda _: closed)
    servers.auth.scheduler.run, check_passwords = lambda: None, servers.auth.scheduler.run
    publisher.pipeline("PUBLISH m:c one", "SET o:a 1", "SET m:a 1")
    assert [] == received(right)
    servers.auth.scheduler.run = check_passwords
    assert ([b"one", b"m:a"], False, [], True) == (received(right), right.closed, received(wrong), wrong.closed)


def test_connections_end_when_their_credentials_are_revoked(servers: SecuredServers) -> None:
    """Deleting a token ends the connections that used it, and deleting the user ends all, with nothing left of a MULTI."""
    by_token, idle, in_multi, subscriber = servers.signed_in("ada"), *(servers.anonymous() for _ in range(3))
    idle.call(ADA)
    in_multi.pipeline(ADA, "MULTI", "SET m:a 1")
    subscriber.pipeline(ADA, "SUBSCRIBE m:c")
    other = servers.signed_in("default")
    servers.auth.change(lambda table: table.without_token(next(k for k, t in table.tokens.items() if t.user == "ada")))
    servers.nodes.run()
    assert [True, False, False, False] == [each.closed for each in (by_token, idle, in_multi, subscriber)]
    in_multi.send("EXEC")
    servers.auth.change(lambda table: table.without_user("ada"))
    assert [0, 0] == other.pipeline("EXISTS m:a", "PUBLISH m:c a")
    assert [True, True, True] == [each.closed for each in (idle, in_multi, subscriber)]


def test_a_subscriber_that_loses_a_channel_gets_no_further_message(servers: SecuredServers) -> None:
    """It is disconnected even before the authorizer's tick, whereas a subscriber that keeps its rights stays."""
    servers.auth.add_user("bob", prefix_role(b"m:"), prefix_role(b"b:"))
    losing, keeping, publisher = servers.signed_in("bob"), servers.signed_in("bob"), servers.signed_in("root")
    losing.call("PSUBSCRIBE m:*")
    keeping.call("SUBSCRIBE b:c")
    servers.auth.authorizer.set_table(servers.auth.authorizer.table.without_role("bob-0"))
    publisher.pipeline("PUBLISH m:c secret", "PUBLISH b:c news")
    assert ([], True, [b"news"], False) == (received(losing), losing.closed, received(keeping), keeping.closed)


def test_signing_in_as_another_user_ends_a_subscription_that_it_may_not_have(servers: SecuredServers) -> None:
    """Only RESP3 allows AUTH while subscribed."""
    wire = servers.signed_in("default")
    wire.pipeline("HELLO 3", "SUBSCRIBE o:c", ADA)
    assert (0, [], True) == (servers.signed_in("root").call("PUBLISH o:c secret"), received(wire), wire.closed)


def test_a_node_whose_table_has_expired_serves_nobody(servers: SecuredServers) -> None:
    """Commands can be retried on the same connection later, and subscribers are disconnected."""
    wire, subscriber, authorizer = servers.signed_in("ada"), servers.signed_in("ada"), servers.auth.authorizer
    subscriber.call("SUBSCRIBE m:c")
    authorizer.set_table(authorizer.table, TableState.EXPIRED)
    authorizer.tick()
    assert (True, True) == (wire.call("GET m:a").startswith("TRYAGAIN"), subscriber.closed)
    authorizer.set_table(authorizer.table)
    assert wire.call("GET m:a") is None


def test_a_subscriber_gets_no_forged_event_and_nothing_by_an_expired_table(servers: SecuredServers) -> None:
    """A node that has access control still off may relay a PUBLISH to a keyspace channel, which no right lets through."""
    access, authorizer = servers.signed_in("root").connection.client.access, servers.auth.authorizer
    sources = [("", b"c"), ("redis-0", b"key"), ("", b"__keyevent@0__:del")]
    assert [True, True, False] == [access.may_receive(*each) for each in sources]
    authorizer.set_table(authorizer.table, TableState.EXPIRED)
    assert access.refresh()
    assert [False] * 3 == [access.may_receive(*each) for each in sources]


def test_exec_checks_the_rights_again_after_a_revocation(servers: SecuredServers) -> None:
    """As in Redis, the command that is no longer allowed gets NOPERM, and the others run."""
    wire = servers.signed_in("bob", prefix_role(b"m:"), prefix_role(b"b:"))
    wire.pipeline("MULTI", "SET m:a 1", "SET b:a 1")
    servers.auth.set_roles("bob", prefix_role(b"b:"))
    refused, done = wire.call("EXEC")
    assert (True, b"OK") == (refused.startswith("NOPERM ACLs rules changed between the moment"), done)
    assert 0 == servers.signed_in("root").call("EXISTS m:a")


def test_a_transaction_is_checked_in_the_database_and_as_the_user_of_each_command(servers: SecuredServers) -> None:
    """SELECT and AUTH inside MULTI change the rights of the commands behind them, and a SELECT that fails does not."""
    wire = servers.signed_in("bob", prefix_role(b"m:", namespace="redis-1"))
    assert [b"OK", b"OK"] == wire.pipeline("MULTI", "SELECT 1", "SET m:a 1", "EXEC")[-1]
    assert wire.pipeline("MULTI", "SELECT 0", "GET m:a", "EXEC")[-1].startswith("EXECABORT")
    assert wire.pipeline("SELECT 0", "MULTI", "SELECT 99", "GET m:a", "EXEC")[-1].startswith("EXECABORT")
    replies = servers.signed_in("default").pipeline("MULTI", "SET o:a 1", ADA, "GET o:a", "EXEC")[-1]
    assert [b"OK", b"OK", "NOPERM"] == [*replies[:2], replies[2].split()[0]]


def test_exec_tells_nothing_about_a_watched_key_that_the_user_may_not_read(servers: SecuredServers) -> None:
    """The transaction is discarded, whether the WATCH was refused or the right was lost after it."""
    wire = servers.signed_in("bob", prefix_role(b"m:"))
    assert wire.pipeline("WATCH o:a", "MULTI", "SET m:a 1", "EXEC")[-1].startswith("EXECABORT")
    wire.call("WATCH m:a")
    servers.auth.set_roles("bob", prefix_role(b"m:", Access.WRITE))
    assert "because of: NOPERM" in wire.pipeline("MULTI", "SET m:a 1", "EXEC")[-1]


@pytest.mark.parametrize("state", [TableState.NO_CLUSTER, TableState.MISSING])
def test_auth_waits_until_an_empty_node_has_the_users(state: TableState) -> None:
    """A node that has lost its data gets them within seconds. If it does not, the reply is never WRONGPASS."""
    servers = SecuredServers(settings=RedisSection(deadline_ms=1_000))
    servers.auth.add_user("ada", "readwrite")
    table, auth = servers.authorizer.table, [b"AUTH", b"ada", servers.auth.tokens["ada"]]
    servers.authorizer.set_table(AuthTable(enabled=True), state)
    assert servers.anonymous().times_out(auth)

    wire = servers.anonymous()
    wire.send(auth, "SET k v")
    servers.tick()
    servers.authorizer.set_table(table)
    assert [b"OK", b"OK"] == wire.replies(2)
