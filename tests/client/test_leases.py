"""Leases, locks and elections against a real cluster: both clients, and the command line."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest
from click.testing import CliRunner, Result

from raftcache import AsyncClient, Client, CrossSlot, Fenced, InvalidRequest, LeaseExpired, LockHeld, LockLost, ops
from raftcache.cli.main import main
from raftcache.toolkit.exits import ExitCode
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

LONG = 600


@pytest.fixture
def name() -> str:
    """A tag of this test's own: the cluster is shared."""
    return f"{{{uuid.uuid4().hex[:12]}}}"


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    """Through any node."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS, routing="gateway") as found:
        yield found


@pytest.fixture
async def rc(cluster: Cluster) -> AsyncIterator[AsyncClient]:
    """Straight to the leaders."""
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found


def test_keys_end_with_the_block_of_their_lease(client: Client, name: str) -> None:
    """Afterwards each use of the lease says that it is gone."""
    with client.lease(name, ttl=LONG) as lease:
        client.batch([ops.put(f"{name}a", b"1", lease=lease), ops.cas(f"{name}b", None, b"2", lease=lease.id)])
        assert [lease.id] * 2 == [entry.lease for entry in client.scan(prefix=name)]
        assert (f"{name}a".encode(), f"{name}b".encode()) == client.lease_info(lease.id).keys
        with pytest.raises(CrossSlot, match="common part in braces"):
            client.put(name, b"", lease=lease.id + 1)
    assert (0, None, False) == (client.count(prefix=name), client.lease_info(lease.id), client.revoke_lease(lease.id))
    for use in (lease.ensure, lambda: client.keep_alive(lease.id), lambda: client.put(name, b"", lease=lease)):
        with pytest.raises(LeaseExpired):
            use()


@pytest.mark.parametrize("ttl", [0, -1, 1e30])
def test_a_lease_needs_a_ttl_in_range(client: Client, name: str, ttl: float) -> None:
    """Leases and locks refuse a TTL that is out of range."""
    for ask in (client.grant_lease, client.lease, client.lock):
        with pytest.raises(InvalidRequest, match="ttl"):
            ask(name, ttl=ttl)


def test_a_watcher_sees_the_keys_of_a_lease_and_nothing_of_its_lock(client: Client, name: str) -> None:
    """A watcher sees the keys of a lease deleted at one revision, and no event for its lock."""
    with client.watch(prefix=name) as watch:
        with client.lock(name, ttl=LONG) as lock:
            client.txn(then=[ops.put(name + each, b"", lease=lock) for each in "ab"], guard=lock.guard)
        events = list(islice(watch, 4))
    assert ["put", "put", "delete", "delete"] == [event.kind for event in events]
    assert events[2].revision == events[3].revision


@pytest.mark.slow
def test_threads_take_turns(client: Client, name: str) -> None:
    """Threads that share a lock lose no update, and the fencing tokens rise."""
    tokens = []

    def add(_: int) -> None:
        with client.lock(name, ttl=LONG) as lock:
            entry = client.get(name)
            client.put(name, (entry.value if entry else b"") + b"x", guard=lock.guard)
            tokens.append(lock.token)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(12)))
    assert (b"x" * 12, sorted(set(tokens))) == (client.get(name).value, tokens)


def test_an_old_holder_is_fenced_in_any_slot(client: Client, name: str) -> None:
    """An old holder is fenced from the new holder's first guarded call on, even if that is a read."""
    key = uuid.uuid4().hex
    with client.lock(name, ttl=LONG) as old:
        client.put(key, b"old", guard=old.guard)
    with client.lock(name, ttl=LONG) as new:
        client.txn(then=[ops.get(key)], guard=new.guard)
    late = [
        ops.put(key, b"", guard=old.guard),
        ops.delete(key, guard=old.guard),
        ops.txn(then=[ops.delete(key)], guard=old.guard),
    ]
    assert [Fenced] * 3 == [type(outcome) for outcome in client.batch(late, return_exceptions=True)]
    assert b"old" == client.get(key).value


@pytest.mark.parametrize("wait", [0, 0.05])
def test_a_waiter_that_gives_up_leaves_the_queue(cluster: Cluster, client: Client, name: str, wait: float) -> None:
    """A waiter that times out leaves the queue and learns who holds the lock."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as other, other.lock(name, ttl=LONG, value="first"):
        with pytest.raises(LockHeld) as refused, client.lock(name, ttl=LONG, wait=wait):
            pytest.fail("two holders")
        assert (b"first", 0) == (refused.value.holder.value, client.lock_holder(name).waiting)
    assert client.lock_holder(name) is None


@pytest.mark.slow
async def test_a_block_that_lost_its_lock_raises(rc: AsyncClient, name: str) -> None:
    """A block raises if a renewal has found its lease revoked."""

    async def work() -> None:
        async with rc.lock(name, ttl=2) as lock:
            await rc.revoke_lease(lock.id)
            await lock.lost.wait()

    with pytest.raises(LockLost):
        await work()


async def test_an_observer_follows_an_election(rc: AsyncClient, name: str) -> None:
    """The next candidate leads when the first resigns or is cancelled, and an observer sees each leader."""
    election = rc.election(name)
    leaders = election.observe()

    async def campaign() -> None:
        async with election.campaign("second", ttl=LONG) as term:
            await term.lost.wait()

    assert await anext(leaders) is None
    async with asyncio.TaskGroup() as tasks:
        async with election.campaign("first", ttl=LONG):
            second = tasks.create_task(campaign(), name="second")
            assert b"first" == (await anext(leaders)).value
            while not (await election.leader()).waiting:
                pass
        assert b"second" == (await anext(leaders)).value
        second.cancel()
    assert await anext(leaders) is None
    await leaders.aclose()


def typed(cluster: Cluster, *words: str) -> Result:
    """What a command comes to."""
    return CliRunner().invoke(
        main, ["--timeout", "60s", *words], env={"RAFTCACHE_ENDPOINTS": cluster.endpoints}, catch_exceptions=False
    )


@pytest.mark.slow
def test_the_lease_commands_work(cluster: Cluster, name: str) -> None:
    """The `raftcache lease` commands work, and exit with code 3 for a lease that does not exist."""
    lease = typed(cluster, "lease", "grant", name, "--ttl", "10m").output.strip()
    assert ExitCode.OK == typed(cluster, "put", name, "v", "--lease", lease).exit_code
    assert name == json.loads(typed(cluster, "lease", "show", lease, "-o", "json").output)["keys"][0]["text"]
    for expected in (ExitCode.OK, ExitCode.NOT_FOUND):
        for words in (["keep-alive", "--once"], ["show"], ["revoke"]):
            assert expected == typed(cluster, "lease", *words, lease).exit_code


@pytest.mark.slow
def test_each_namespace_has_its_own_locks(cluster: Cluster, client: Client, name: str) -> None:
    """The client and the command line take locks in their namespace, and a locked program inherits it."""
    assert ExitCode.OK == typed(cluster, "namespace", "create", "locked").exit_code
    program = ["--no-wait", "--", "sh", "-c", '[ "$RAFTCACHE_NAMESPACE" = locked ]']
    with client.lock(name, ttl=LONG), Client(cluster.endpoints, timeout=TIMEOUT_SECONDS, namespace="locked") as inside:
        assert ExitCode.OK == typed(cluster, "lock", name, "--namespace", "locked", *program).exit_code
        with inside.lock(name, ttl=LONG, wait=0):
            assert ExitCode.PRECONDITION == typed(cluster, "lock", name, "--namespace", "locked", *program).exit_code


@pytest.mark.slow
def test_a_program_runs_under_a_lock(cluster: Cluster, client: Client, name: str) -> None:
    """The command returns the program's exit code and releases the lock."""
    assert (
        42 == typed(cluster, "lock", name, "--", "sh", "-c", '[ "$RAFTCACHE_LOCK_TOKEN" -gt 0 ] && exit 42').exit_code
    )
    assert ExitCode.USAGE == typed(cluster, "lock", name, "--", "no-such-program").exit_code
    assert ExitCode.NOT_FOUND == typed(cluster, "lock", name).exit_code
    with client.lock(name, ttl=LONG) as lock:
        assert str(lock.token) == json.loads(typed(cluster, "lock", name, "-o", "json").output)["token"]
        assert ExitCode.PRECONDITION == typed(cluster, "lock", name, "--no-wait", "--", "true").exit_code
        for expected, token in ((ExitCode.OK, lock.token), (ExitCode.PRECONDITION, lock.token - 1)):
            assert expected == typed(cluster, "put", name, "v", "--guard", f"{name}:{token}").exit_code


@pytest.mark.slow
def test_a_program_is_killed_when_its_lock_is_lost(cluster: Cluster, name: str) -> None:
    """A program is killed when its lock is lost, even if it ignores SIGTERM."""
    program = (
        "import raftcache, signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); "
        f"rc = raftcache.Client({cluster.endpoints!r}, timeout=60); "
        f"rc.revoke_lease(rc.lock_holder({name!r}).lease); signal.pause()"
    )
    assert (
        ExitCode.UNKNOWN == typed(cluster, "lock", name, "--ttl", "2s", "--", sys.executable, "-c", program).exit_code
    )


@pytest.mark.slow
def test_signals_strand_neither_a_claim_nor_a_program(cluster: Cluster, client: Client, name: str) -> None:
    """A waiter ends in good order, and a holder passes the signal on (Consul #1210)."""
    # Children inherit what is ignored, and tests that run `serve` in this process leave SIGUSR1 so.
    words = ["env", "--default-signal", sys.executable, "-m", "raftcache.cli", "--timeout", "60s"]
    words += ["lock", name, "--ttl", "10m", "--", "cat"]
    options = {"env": os.environ | {"RAFTCACHE_ENDPOINTS": cluster.endpoints}, "stdin": subprocess.PIPE}
    with subprocess.Popen(words, **options) as holder:
        next(filter(None, client.election(name).observe()))
        with subprocess.Popen(words, **options) as waiter:
            while not client.lock_holder(name).waiting:
                assert waiter.poll() is None
            waiter.terminate()
        holder.send_signal(signal.SIGUSR1)
        assert (128 + signal.SIGTERM, 128 + signal.SIGUSR1) == (waiter.wait(), holder.wait(120))
