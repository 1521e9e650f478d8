"""Uses Dramatiq with default settings. Its own tests cannot run: their fixtures are not in its source package."""

import time
import uuid
from collections.abc import Iterator

import dramatiq
import pytest
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

WAIT_MS = 50_000


@pytest.fixture(autouse=True)
def broker() -> Iterator[RedisBroker]:
    broker = RedisBroker(namespace=uuid.uuid4().hex)
    broker.add_middleware(Results(backend=RedisBackend()))
    dramatiq.set_broker(broker)
    worker = dramatiq.Worker(broker)
    worker.start()
    yield broker
    worker.stop()


def test_every_message_is_handled_once(broker: RedisBroker) -> None:
    """A worker's threads share 200 messages."""
    seen = []

    @dramatiq.actor
    def note(number: int) -> None:
        seen.append(number)

    for number in range(200):
        note.send(number)
    broker.join(note.queue_name, timeout=WAIT_MS)
    assert list(range(200)) == sorted(seen)


def test_a_delayed_pipeline_returns_its_result() -> None:
    """The second actor gets the result of the first, which waits for its delay."""
    add = dramatiq.actor(lambda a, b: a + b, actor_name="add", store_results=True)
    began = time.monotonic()
    assert 7 == (add.message(1, 2) | add.message(4)).run(delay=1000).get_result(block=True, timeout=WAIT_MS)
    assert time.monotonic() - began >= 1


def test_a_failing_message_is_retried_and_then_kept(broker: RedisBroker) -> None:
    """After its last retry, the message is in the dead letter queue."""
    attempts = []

    @dramatiq.actor(max_retries=2, min_backoff=100, max_backoff=200)
    def fail() -> None:
        attempts.append(None)
        raise RuntimeError("always")

    message = fail.send()
    while not (dead := broker.client.zrange(f"{broker.namespace}:default.XQ", 0, -1)):
        time.sleep(0.01)
    assert (3, 1) == (len(attempts), len(dead))
    assert message.message_id.encode() in broker.client.hget(f"{broker.namespace}:default.XQ.msgs", dead[0])
