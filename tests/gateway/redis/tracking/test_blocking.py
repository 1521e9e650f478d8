"""The element of a blocking command follows the invalidations of all earlier writes."""

import pytest

from raftcache.errors import RaftCacheError
from tests.framework.auth import password_of, prefix_role
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers, Wire, assert_nothing_is_held
from tests.framework.gateway.tracking import CachingWire

JOB = [b"jobs", b"job"]
BOTH_MODES = pytest.mark.parametrize("options", ["", pytest.param("BCAST", marks=pytest.mark.slow)])


def blocked_worker(wire: Wire, options: str = "", *, cached_database: int = 0) -> CachingWire:
    """Returns a tracking client that has read the key `k`, and waits for a job in database 0."""
    worker = CachingWire(wire, options)
    worker.call(f"SELECT {cached_database}", "GET k", "SELECT 0")
    worker.take()
    wire.send("BLPOP jobs 0")
    worker.take()
    return worker


@pytest.mark.slow
@BOTH_MODES
@pytest.mark.parametrize(("held_ticks", "expected"), [(0, [b"k"]), (2, [b"k"]), (20, [None])])
def test_a_job_waits_for_the_feed(options: str, held_ticks: int, expected: list[bytes | None]) -> None:
    """The worker's node learns of writes late. If that takes too long, the worker drops all copies and gets its job."""
    servers = RedisServers()
    producer = servers.connect(servers.nodes.lead())
    producer.call("SET k old")
    worker = blocked_worker(servers.connect(), options)
    feed = worker.wire.connection.client.tracker._feeds["redis-0"]
    feed._busy = held_ticks > 0
    producer.pipeline("SET k new", "RPUSH jobs job")
    for _ in range(held_ticks):
        if not worker.replies:
            servers.tick()
    feed._on_handled(None)
    servers.until(lambda: bool(worker.replies))
    assert [JOB] == worker.replies
    assert expected == [key for key in worker.invalidated_before_reply if key != b"jobs"]


def test_a_job_is_released_as_soon_as_the_feed_has_caught_up() -> None:
    """No time passes, so no timer can have found out that the feed has handled the write."""
    servers = RedisServers()
    producer = servers.connect(servers.nodes.lead())
    producer.call("SET k old")
    worker = blocked_worker(servers.connect())
    feed = worker.wire.connection.client.tracker._feeds["redis-0"]
    feed._busy = True
    producer.send("SET k new", "RPUSH jobs job")
    servers.nodes.run()
    assert [] == worker.replies
    feed._on_handled(None)
    servers.nodes.run()
    assert [JOB] == worker.replies
    assert [b"k"] == [key for key in worker.invalidated_before_reply if key != b"jobs"]


@pytest.mark.slow
@pytest.mark.parametrize(("error", "expected"), [(None, [b"k"]), (RaftCacheError("a bug"), [None])])
def test_a_job_waits_until_the_last_batch_is_handled(error: object, expected: list[bytes | None]) -> None:
    """The watcher has been sent all changes, but their handling is deferred, and may fail."""
    servers = RedisServers()
    producer = servers.connect(servers.nodes.lead())
    producer.call("SET k old")
    worker = blocked_worker(servers.connect())
    feed = worker.wire.connection.client.tracker._feeds["redis-0"]
    on_handled, feed._on_handled = feed._on_handled, lambda error: None
    feed.accepts_events = lambda: True
    producer.send("SET k new", "RPUSH jobs job")
    servers.nodes.run()
    assert ([], 1) == (worker.replies, len(feed._after_batch))
    on_handled(error)
    servers.nodes.run()
    assert [JOB] == worker.replies
    assert expected == [key for key in worker.invalidated_before_reply if key != b"jobs"][-1:]


def test_a_job_waits_for_the_feeds_of_all_databases_that_its_client_has_read() -> None:
    """Only the second of the two feeds is behind."""
    servers = RedisServers()
    producer = servers.connect(servers.nodes.lead())
    producer.pipeline("SET k old", "SELECT 1", "SET k old")
    worker = CachingWire(servers.connect())
    worker.call("SELECT 1", "GET k", "SELECT 0", "GET k")
    worker.wire.send("BLPOP jobs 0")
    worker.take()
    feed = worker.wire.connection.client.tracker._feeds["redis-1"]
    feed._busy = True
    producer.pipeline("SET k new", "SELECT 0", "RPUSH jobs job")
    assert [] == worker.replies
    feed._on_handled(None)
    servers.nodes.run()
    assert ([JOB], [b"k"]) == (worker.replies, [key for key in worker.invalidated_before_reply if key != b"jobs"])


@pytest.mark.interpreted
def test_a_job_follows_a_null_invalidation_if_the_barrier_breaks() -> None:
    """The watcher goes on, as it does when a shard's revision cannot be read."""
    servers = RedisServers()
    producer = servers.connect(servers.nodes.lead())
    producer.call("SET k old")
    worker = blocked_worker(servers.connect())
    hub, _ = worker.wire.connection.client.tracker._feeds["redis-0"]._watcher
    hub.start_barrier = lambda watcher, done: done(False)
    producer.call("RPUSH jobs job")
    assert ([JOB], True) == (worker.replies, None in worker.invalidated_before_reply)


@BOTH_MODES
@pytest.mark.parametrize("command", ["FLUSHDB", pytest.param("SWAPDB 1 2", marks=pytest.mark.slow)])
def test_a_job_follows_the_null_invalidation_of_a_replaced_database(options: str, command: str) -> None:
    """No time passes, so the periodic check of the feeds does not help."""
    servers = RedisServers()
    producer = servers.connect(servers.nodes.lead())
    producer.pipeline("SET x 1", "SELECT 2", "SET k new", "SELECT 1", "SET k old")
    worker = blocked_worker(servers.connect(), options, cached_database=1)
    producer.pipeline(command, "SELECT 0", "RPUSH jobs job")
    servers.nodes.run()
    assert [JOB] == worker.replies
    assert None in worker.invalidated_before_reply


@pytest.mark.slow
def test_a_job_in_a_gap_follows_a_null_invalidation() -> None:
    """The node can start no watcher. A BCAST client is otherwise told of that only once in a second."""
    servers = RedisServers(watch_cursors_max=0)
    producer = servers.connect(servers.nodes.lead())
    producer.call("SET k old")
    worker = CachingWire(servers.connect(), "BCAST")
    worker.wire.send("BLPOP jobs 0")
    worker.take(12)
    producer.pipeline("SET k new", "RPUSH jobs job")
    servers.nodes.run()
    assert [JOB] == worker.replies
    assert None in worker.invalidated_before_reply


@pytest.mark.slow
def test_a_job_follows_a_null_invalidation_while_the_rights_are_unknown() -> None:
    """Access control is switched on, and the worker's password has not been checked yet."""
    servers = SecuredServers(3)
    servers.auth.add_user("ada", prefix_role(b""))
    servers.switch(on=False)
    wire, producer = servers.anonymous(), servers.connect(servers.nodes.lead())
    wire.call([b"AUTH", b"ada", password_of("ada")])
    producer.pipeline([b"AUTH", servers.auth.tokens["ada"]], "SET k old")
    worker = blocked_worker(wire)
    servers.switch(on=True)
    producer.send("SET k new", "RPUSH jobs job")
    for _ in range(3):
        RedisServers.tick(servers)  # This checks no passwords.
    assert [JOB] == worker.replies
    assert None in worker.invalidated_before_reply


@pytest.mark.slow
def test_a_held_reply_counts_as_memory() -> None:
    """The memory is released although the client hangs up meanwhile."""
    servers = RedisServers()
    producer = servers.connect(servers.nodes.lead())
    producer.call("SET k old")
    worker = blocked_worker(servers.connect())
    client = worker.wire.connection.client
    client.tracker._feeds["redis-0"]._busy = True
    producer.call([b"RPUSH", b"jobs", bytes(100_000)])
    servers.tick()
    assert [] == worker.replies
    assert client.env.limiter.resources.buffers.total > 100_000
    worker.wire.close()
    worker.take(12)
    assert_nothing_is_held(servers)
