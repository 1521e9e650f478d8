"""A program that gevent has patched: `python -m tests.framework.client.gevent_main ENDPOINTS KEY [CA CERT KEY]`. It prints `ok` at its end.

A test runs it as a child process, because patching cannot be undone.
"""

from gevent import monkey

monkey.patch_all()

import io  # noqa: E402
import os  # noqa: E402
import sys  # noqa: E402

import gevent  # noqa: E402

from raftcache import AmbiguousResult, Client, Tls  # noqa: E402

ENDPOINTS, KEY, *FILES = sys.argv[1:]
GREENLETS = 20


def main() -> None:
    first, second = (Client(ENDPOINTS, timeout=60, tls=Tls(*FILES) if FILES else None) for _ in range(2))
    first.put(KEY, bytes(900_000))
    assert bytes(900_000) == second.get(KEY).value

    counts = [gevent.spawn((first, second)[number % 2].incr, f"{KEY}/count") for number in range(GREENLETS)]
    assert list(range(1, GREENLETS + 1)) == sorted(each.get() for each in counts)

    with first.watch(f"{KEY}/watched") as watch, second.pipeline() as pipeline:
        event = gevent.spawn(next, watch)
        pipeline.put(f"{KEY}/watched", b"new").result()
        assert b"new" == event.get().value

    with first.lock(f"{KEY}/lock") as lock:
        with gevent.Timeout(0.1, False), second.lock(f"{KEY}/lock"):
            raise AssertionError("the lock has two holders")
        lock.ensure()

    assert GREENLETS + 1 == gevent.get_hub().threadpool.apply(first.incr, (f"{KEY}/count",))

    # The greenlet that reads the watch's connection survives in the child, and must leave the socket to the parent.
    with first.watch(f"{KEY}/count") as watch:
        child = os.fork()
        if child == 0:
            sys.stderr = io.StringIO()  # gevent reports an error for every thread of the parent that ends here.
            for _ in range(5):
                first.incr(f"{KEY}/count")
            watch.close()
            os._exit(0)
        assert 0 == os.waitpid(child, 0)[1]
        assert [b"%d" % (GREENLETS + 2 + number) for number in range(5)] == [next(watch).value for _ in range(5)]

    fork_during_a_write(first)
    print("ok")


def fork_during_a_write(client: Client) -> None:
    """The parent completes the write, so the child must not learn that it had no effect."""
    write = gevent.spawn(client.incr, f"{KEY}/forked")
    while not write.gr_frame:
        gevent.sleep(0)
        if write.ready():  # The response came before the greenlet had to wait.
            write = gevent.spawn(client.incr, f"{KEY}/forked")
    child = os.fork()
    if child == 0:
        sys.stderr = io.StringIO()
        write.join()
        os._exit(0 if isinstance(write.exception, AmbiguousResult) and not write.exception.definite else 1)
    assert write.get()
    assert 0 == os.waitpid(child, 0)[1]


if __name__ == "__main__":
    main()
