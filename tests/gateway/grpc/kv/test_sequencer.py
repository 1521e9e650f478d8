"""Operations on one slot keep their order."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.errors import NotLeader, OutcomeUnknown, Unavailable, WrongShard
from raftcache.gateway.grpc.kv.sequencer import SlotSequencer
from raftcache.model.ids import Index, Revision, ShardId, Slot
from raftcache.shard.request import Consistency, Reply, Request
from raftcache.statemachine.operations import Get, GetResult, Put, WriteResult

A, B = Slot(1), Slot(2)
DONE = Reply(None, WriteResult(Revision(1)))


def write(slot: Slot = A, token: object = None) -> Request:
    return Request(token, Put(b"k", b"v"), slot, 0)


def read(slot: Slot = A, token: object = None) -> Request:
    return Request(token, Get(b"k"), slot, 0)


def served(token: object, shard: int = 1, index: int = 1, revision: int = 1) -> Reply:
    return Reply(token, GetResult(Revision(revision), None), ShardId(shard), Index(index))


def reading(count: int, stale: int | None = None) -> SlotSequencer:
    """Returns a sequencer with `count` reads in flight, whose tokens count from 0. The one with token `stale` is stale."""
    order = SlotSequencer(list)
    for token in range(count):
        request = read(token=token)
        if token == stale:
            request.consistency = Consistency.STALE
        order.admit(request)
    assert [token > 0 for token in range(count)] == [each.pipelined for each in order.take_ready()]
    return order


def test_slots_do_not_wait_for_each_other() -> None:
    """Requests for different slots are released at once, and the node may retry them."""
    order = SlotSequencer(lambda: [ShardId(1)] * 3)
    first, second = write(A), read(B)
    order.admit(first)
    order.admit(second)
    assert order.take_ready() == [first, second]
    assert (False, False) == (first.ordered, second.ordered)


def test_a_read_waits_for_the_write_before_it() -> None:
    """A read of a slot is released only when the writes before it have their responses."""
    order = SlotSequencer(lambda: [ShardId(1)] * 3)
    before, after = write(), read()
    order.admit(before)
    order.admit(after)
    assert order.take_ready() == [before]
    order.on_reply(A, DONE)
    assert order.take_ready() == [after]


def test_a_write_waits_for_the_reads_before_it() -> None:
    """A write is released when the last read before it has its response."""
    order = SlotSequencer(lambda: [ShardId(1)] * 3)
    reads = [read(token=0), read(token=1)]
    for request in reads:
        order.admit(request)
    last = write()
    order.admit(last)
    assert order.take_ready() == reads
    order.on_reply(A, served(0))
    assert order.take_ready() == []
    order.on_reply(A, served(1))
    assert order.take_ready() == [last]


def test_concurrent_writes_are_released_together_and_in_order() -> None:
    """Writes to one slot in one event-loop iteration are released together, and the node may not retry them."""
    order = SlotSequencer(lambda: [ShardId(1)] * 3)
    writes = [write(), write(), write()]
    for request in writes:
        order.admit(request)
    assert order.take_ready() == writes
    assert [True, True, True] == [request.ordered for request in writes]


def test_a_lone_write_may_be_tried_again_and_is_not_overtaken() -> None:
    """A write that is alone in flight may be retried, so later writes wait for it and are then released together."""
    order = SlotSequencer(lambda: [ShardId(1)] * 3)
    lone = write()
    order.admit(lone)
    assert order.take_ready() == [lone]
    later = [write(), write()]
    for request in later:
        order.admit(request)
    assert order.take_ready() == []
    order.on_reply(A, DONE)
    assert order.take_ready() == later
    assert [False, True, True] == [request.ordered for request in (lone, *later)]
    joining = write()
    order.admit(joining)
    assert order.take_ready() == [], "it might reach another leader than those in flight"


@pytest.mark.parametrize("stale", [None, 0])
@pytest.mark.parametrize(
    ("version", "is_final"),
    [((2, 5, 5), True), ((3, 1, 5), True), ((1, 9, 5), False), ((2, 4, 5), False), ((2, 5, 4), False)],
)
def test_a_read_that_saw_an_older_state_is_repeated(
    version: tuple[int, ...], is_final: bool, stale: int | None
) -> None:
    """The state may be older by a split, by an entry, or by a command within an entry."""
    order = reading(2, stale)
    assert order.on_reply(A, served(0, 2, 5, 5))
    assert is_final == order.on_reply(A, served(1, *version))
    assert ([] if is_final else [1]) == [each.token for each in order.take_ready()]


def test_an_early_read_is_repeated_before_all_later_requests() -> None:
    """An error is final wherever it comes."""
    order = reading(5)
    assert not order.on_reply(A, served(1))
    order.admit(read(token=5))
    assert [] == order.take_ready()
    replies = [Reply(2, Unavailable("down")), served(0), served(3), served(4)]
    assert [True, True, False, False] == [order.on_reply(A, reply) for reply in replies]
    assert [1, 3, 4, 5] == [each.token for each in order.take_ready()]


def test_reads_stay_concurrent_if_every_repeat_succeeds() -> None:
    """In a steady stream, the first of each hundred new reads is late, as if it renewed a sliding TTL."""
    order = SlotSequencer(list)
    for late in range(0, 1_000, 100):
        for token in range(late, late + 100):
            order.admit(read(token=token))
        tokens = [each.token for each in order.take_ready()]
        assert list(range(max(0, late - 99), late + 100)) == tokens
        for token in sorted(tokens, key=late.__eq__):
            order.on_reply(A, served(token))


def test_a_read_that_stays_stale_is_not_repeated() -> None:
    """It does not wait for a read that needs a quorum, and its old state does not excuse that of the next read."""
    assert reading(2, stale=1).on_reply(A, served(1))
    order = reading(3, stale=1)
    assert [True, True, False] == [order.on_reply(A, served(at, index=index)) for at, index in enumerate((5, 3, 4))]


@pytest.mark.parametrize(
    ("bad_rounds", "attempts_max", "rounds_max"), [(1, 2_000, 2), (9, 4_000, 25), (1_000, 5_000, 1_000)]
)
def test_repeated_reads_cost_bounded_work(bad_rounds: int, attempts_max: int, rounds_max: int) -> None:
    """In a bad round the replies come in reverse order. Afterwards the reads soon run concurrently again."""
    order, rounds = SlotSequencer(list), []
    for token in range(1_000):
        order.admit(read(token=token))
    while ready := order.take_ready():
        for request in reversed(ready) if len(rounds) < bad_rounds else ready:
            order.on_reply(A, served(request.token))
        rounds.append(len(ready))
    assert sum(rounds) <= attempts_max
    assert len(rounds) <= rounds_max


@pytest.mark.parametrize("arrivals", [(0, 1), (1, 0)])
def test_a_read_is_compared_with_the_newest_state_before_it(arrivals: tuple[int, int]) -> None:
    """The state that a stale read has seen counts too, even if its reply comes early."""
    order = reading(3, stale=1)
    for token in arrivals:
        order.on_reply(A, served(token, index=(3, 5)[token]))
    assert not order.on_reply(A, served(2, index=4))


def test_the_first_write_that_a_split_refuses_is_repeated_alone() -> None:
    """It is routed anew, and keeps its deadline, namespace epoch and trace."""
    order = SlotSequencer(lambda: [ShardId(1)] * 3)
    for token in range(2):
        order.admit(Request(token, Put(b"k", b"v"), A, 9, namespaces_epoch=7, traceparent="trace"))
    for request in order.take_ready():
        assert not order.on_reply(A, Reply(request.token, WrongShard("split")))
    (retry,) = order.take_ready()
    assert (0, None, False) == (retry.token, retry.shard, retry.ordered)
    assert (9, 7, "trace") == (retry.deadline_ns, retry.namespaces_epoch, retry.traceparent)


def writing(count: int) -> SlotSequencer:
    """Returns a sequencer with `count` writes in flight, whose tokens count from 0."""
    order = SlotSequencer(lambda: [ShardId(1)] * 3)
    for token in range(count):
        order.admit(write(token=token))
    order.take_ready()
    return order


@pytest.mark.parametrize("second", [DONE.result, OutcomeUnknown("lost")])
def test_an_overtaken_write_is_not_repeated(second: WriteResult | OutcomeUnknown) -> None:
    """Its refusal becomes final, and only the write behind the one that may have taken effect is sent again."""
    order = writing(3)
    replies = [Reply(token, result) for token, result in enumerate([NotLeader("no"), second, NotLeader("no")])]
    assert [False, True, False] == [order.on_reply(A, reply) for reply in replies]
    assert ([], replies[:1]) == (order.take_ready(), order.take_refusals())
    assert order.on_reply(A, replies[0])
    assert [2] == [each.token for each in order.take_ready()]


def test_writes_are_repeated_only_once_while_there_is_no_leader() -> None:
    """After the first one has waited for a leader in vain, the refusals of the others are final."""
    order = writing(3)
    assert not any(order.on_reply(A, Reply(token, Unavailable("no leader"))) for token in range(3))
    for tokens in ([0], [1, 2]):
        assert tokens == [each.token for each in order.take_ready()]
        assert all(order.on_reply(A, Reply(token, Unavailable("no leader"))) for token in tokens)


def test_nothing_is_released_after_the_stream_ends() -> None:
    """Requests that were waiting when the stream ended are dropped."""
    order = SlotSequencer(lambda: [ShardId(1)] * 3)
    order.admit(write())
    order.admit(read())
    order.take_ready()
    order.drop_waiting()
    order.on_reply(A, DONE)
    assert order.take_ready() == []


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("admit"), st.integers(0, 2), st.booleans()),
            st.tuples(st.just("release"), st.just(0), st.just(False)),
            st.tuples(st.just("respond"), st.integers(0, 50), st.just(False)),
        ),
        max_size=60,
    )
)
def test_effects_on_a_slot_are_in_the_order_of_admission(steps: list[tuple[str, int, bool]]) -> None:
    """Under any schedule a slot's requests stay in order, reads never overlap writes, and a retryable write is alone."""
    order = SlotSequencer(lambda: [ShardId(1)] * 3)
    in_flight: list[tuple[Request, bool]] = []
    admitted: dict[Slot, list[int]] = {}
    effects: dict[Slot, list[int]] = {}
    number = 0

    def release_ready() -> None:
        for request in order.take_ready():
            assert isinstance(request.token, tuple)
            in_flight.append((request, request.token[1]))
            if request.token[1]:
                effects.setdefault(request.slot, []).append(request.token[0])
        for slot in admitted:
            kinds = [(request, writes) for request, writes in in_flight if request.slot == slot]
            assert len({writes for _, writes in kinds}) <= 1, f"reads and writes of slot {slot} are in flight together"
            free_writes = [request for request, writes in kinds if writes and not request.ordered]
            assert not free_writes or len(kinds) == 1, f"a write of slot {slot} could be tried again behind another"

    def respond(position: int) -> None:
        request, writes = in_flight.pop(position % len(in_flight))
        if writes:
            assert order.on_reply(request.slot, Reply(request.token, DONE.result))
        elif order.on_reply(request.slot, served(request.token)):
            effects.setdefault(request.slot, []).append(request.token[0])

    for what, argument, writes in steps:
        if what == "admit":
            number += 1
            slot = Slot(argument)
            admitted.setdefault(slot, []).append(number)
            order.admit((write if writes else read)(slot, (number, writes)))
        elif what == "release":
            release_ready()
        elif in_flight:
            respond(argument)
    release_ready()
    while in_flight:
        respond(0)
        release_ready()
    assert admitted == effects


def test_a_write_stays_overtaken_when_replies_come_out_of_order() -> None:
    """The reply to the first write must not hide that the last one has taken effect."""
    order = writing(3)
    assert all(
        order.on_reply(A, each) for each in (Reply(2, DONE.result), Reply(0, DONE.result), Reply(1, NotLeader("no")))
    )
    assert [] == order.take_ready()
