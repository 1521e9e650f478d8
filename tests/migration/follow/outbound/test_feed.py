"""The names of changed keys, and the batches that they allow, with a cluster that the test plays."""

from collections.abc import Iterable
from random import Random

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.migration.follow.outbound import feed as feed_module
from raftcache.migration.follow.outbound.feed import PAGES_MAX, ChangeFeed, CopyRestart
from raftcache.statemachine.model.slots import PINNED
from raftcache.toolkit.exits import CliError, ExitCode


class FakeCluster:
    """One namespace, whose first copy is done. A key's value is the revision of its latest write."""

    def __init__(self, number: int = PINNED) -> None:
        self.listed = admin_pb2.NamespaceChanges(name="redis-0", number=number)
        self.states: list[dict[bytes, int]] = [{}]
        """The keys and values at each revision."""
        self.changes: list[tuple[bytes, int]] = []
        self.page_size = 1000
        self.has_gap = False
        self.written: list[bytes] = []
        self.feed = ChangeFeed({0: "redis-0"}, self._list, lambda _, key: self.written.append(key))
        self.feed.poll()
        self.feed.take_restart(0, CopyRestart.RESCAN)

    @property
    def revision(self) -> int:
        return len(self.states) - 1

    def write(self, *keys: bytes) -> None:
        """Commits one transaction."""
        self.states.append(self.states[-1] | dict.fromkeys(keys, self.revision + 1))
        self.changes += [(key, self.revision) for key in keys]

    def play(self, transactions: str) -> None:
        """Commits transactions, which are separated by commas, and polls."""
        for each in transactions.encode().split(b","):
            self.write(*each.split())
        self.feed.poll()

    def _list(self, request: admin_pb2.ListChangedKeysRequest) -> admin_pb2.ListChangedKeysResponse:
        start = int(request.position or 0)
        page = self.changes[start : start + self.page_size]
        end = start + len(page)
        response = admin_pb2.ListChangedKeysResponse(
            position=str(end), current=end == len(self.changes), gap=self.has_gap, namespaces=[self.listed]
        )
        response.namespaces[0].keys.extend(key for key, _ in page)
        response.namespaces[0].revisions.extend(revision for _, revision in page)
        self.has_gap = False
        return response


def test_a_batch_needs_every_change_up_to_the_latest_that_it_shows() -> None:
    """A later change is not needed, even if the batch was read after it."""
    cluster = FakeCluster()
    cluster.play("queue, other, queue working, later")
    assert [] == cluster.feed.missing_keys(0, {b"queue": 2})
    assert [b"other", b"working"] == cluster.feed.missing_keys(0, {b"queue": 4})
    assert [b"queue"] == cluster.feed.missing_keys(0, {b"queue": 2, b"other": 4, b"working": 4})


def test_the_cut_is_exact_for_a_key_with_very_many_changes() -> None:
    """The key was read in the middle of them."""
    cluster = FakeCluster()
    cluster.play("hot, hot cold" + ", hot" * 200)
    assert [b"cold"] == cluster.feed.missing_keys(0, {b"hot": 2})


def test_each_slot_of_a_sharded_namespace_has_its_own_cut() -> None:
    """The revisions of different shards cannot be compared."""
    cluster = FakeCluster(number=1)
    cluster.play("{b}1, {a}1 {a}2")
    assert [b"{a}2"] == cluster.feed.missing_keys(0, {b"{a}1": 2})


def test_a_key_stays_pending_until_its_latest_change_is_copied() -> None:
    """A key that a scan adds is settled by any read, but does not displace a known change."""
    cluster = FakeCluster()
    feed = cluster.feed
    cluster.play("a b, a")
    feed.add_keys(0, [b"a", b"scanned"])
    feed.settle(0, {b"a": 1, b"b": 1, b"scanned": 0})
    assert ({0: [b"a"]}, 4, 3) == (feed.changed_keys(), feed.received, feed.settled)
    feed.settle(0, {b"a": 2})
    assert ({}, 4) == (feed.changed_keys(), feed.settled)


def test_a_poll_is_current_only_after_the_last_page() -> None:
    """It fetches several pages, but not any number."""
    cluster = FakeCluster()
    cluster.page_size = 1
    for _ in range(2 * PAGES_MAX):
        cluster.write(b"key")
    assert [False, True] == [bool(cluster.feed.poll()) for _ in range(2)]


def test_a_shard_that_does_not_respond_is_an_outage() -> None:
    """Otherwise the follower would wait for it without a word, and without a limit."""
    cluster = FakeCluster()
    cluster.page_size = 0
    with pytest.raises(CliError) as raised:
        cluster.play("key")
    assert ExitCode.UNAVAILABLE == raised.value.code


def test_only_a_write_of_a_client_is_reported() -> None:
    """The first change is an expiry."""
    cluster = FakeCluster()
    cluster.play("expired")
    cluster.listed.written_key = b"written"
    cluster.play("written")
    assert [b"written"] == cluster.written


def test_a_gap_restarts_the_copy() -> None:
    """The scan will find the keys that were pending."""
    cluster = FakeCluster()
    cluster.play("key")
    cluster.has_gap = True
    cluster.feed.poll()
    assert ({0: CopyRestart.RESCAN}, {}) == (cluster.feed.restarts(), cluster.feed.changed_keys())


@pytest.mark.parametrize(("field", "restart"), [("number", CopyRestart.FLUSH), ("renamed_epoch", CopyRestart.RESCAN)])
def test_a_replaced_namespace_restarts_its_copy(field: str, restart: CopyRestart) -> None:
    """One that was swapped and swapped back has kept its number."""
    cluster = FakeCluster()
    setattr(cluster.listed, field, 7)
    cluster.feed.poll()
    assert {0: restart} == cluster.feed.restarts()


def test_a_flush_is_not_forgotten_because_a_rescan_has_begun() -> None:
    """The thread may learn of it at any time."""
    cluster = FakeCluster()
    cluster.listed.name = "dropped"
    cluster.feed.poll()
    cluster.feed.restart_all("a gap")
    cluster.feed.take_restart(0, CopyRestart.RESCAN)
    assert {0: CopyRestart.FLUSH} == cluster.feed.restarts()


@pytest.mark.parametrize("keys", ["a, b, c, d, e", "a, " * 30], ids=["many keys", "many changes"])
def test_the_memory_limit_restarts_the_copy(monkeypatch: pytest.MonkeyPatch, keys: str) -> None:
    """Settled and dropped changes do not count toward it."""
    monkeypatch.setattr(feed_module, "PENDING_BYTES_MAX", 1000)
    cluster = FakeCluster()
    for _ in range(3):
        for _ in range(30):
            cluster.play("settled")
            cluster.feed.settle(0, {b"settled": cluster.revision})
        assert ({}, False) == (cluster.feed.restarts(), cluster.feed.is_crowded())
        cluster.play("one, two")
        assert ({}, True) == (cluster.feed.restarts(), cluster.feed.is_crowded())
        cluster.play(keys)
        assert ({0: CopyRestart.RESCAN}, {}) == (cluster.feed.restarts(), cluster.feed.changed_keys())
        cluster.feed.take_restart(0, CopyRestart.RESCAN)


def first_inconsistent_seed(seeds: Iterable[int]) -> int | None:
    """Copies in rounds while random transactions commit between any two steps. Returns the first seed at which the copy
    has a state that the source has never had.
    """
    for seed in seeds:
        random, cluster, copy = Random(seed), FakeCluster(), dict[bytes, int]()
        feed = cluster.feed
        for _ in range(10):
            cluster.play(" ".join(random.sample("abcdef", 2)))
            wanted, read_at = feed.changed_keys()[0], dict[bytes, int]()
            while wanted:
                for key in wanted:
                    if random.random() < 0.2:
                        cluster.write(*random.sample(b"a b c d e f".split(), 2))
                    read_at[key] = cluster.revision
                feed.poll()
                wanted = feed.missing_keys(0, read_at)
            copy |= {key: cluster.states[revision][key] for key, revision in read_at.items()}
            feed.settle(0, read_at)
            if copy not in cluster.states or not all(
                key in feed.changed_keys().get(0, ()) for key, value in cluster.states[-1].items() - copy.items()
            ):
                return seed
    return None


def test_every_batch_leads_to_a_state_that_the_source_has_had() -> None:
    """Each key that differs afterward is still pending."""
    assert first_inconsistent_seed(range(20)) is None


def test_batches_without_their_missing_keys_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is the canary of the previous test."""
    monkeypatch.setattr(ChangeFeed, "missing_keys", lambda *_: [])
    assert first_inconsistent_seed(range(20)) is not None
