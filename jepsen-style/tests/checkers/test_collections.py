"""The checkers of queues, consumer groups and hashes, on histories that are right, or wrong in one way each."""

from dataclasses import replace
from random import Random

import pytest

from faults.checkers import combine, judge
from faults.checkers.collections.consumer_groups import POLLS_MAX
from faults.checkers.collections.queues import CONNECTION, LOST, OWN_NODE, count_pop_losses
from faults.history import Json, Op, Status
from faults.scenarios.queues import PoppedQueues
from faults.scenarios.scenario import encode_value

TAKE, FINISH = ("waiting", "working0"), ("working0", "done")


def step(what: str, argument: Json, result: Json = None, status: Status = "ok", **extra: Json) -> Op:
    """Returns an operation without times. `in_turn` gives it some."""
    return Op(0, "x", what, argument, result if status == "ok" else None, 0, 0, status, extra=extra)


def in_turn(*steps: Op | list[Op]) -> list[Op]:
    """Returns a history in which the steps run one after the other, and the operations of a list run at once."""
    return [
        replace(op, client=10 * at + place, start_ns=10 * at, end_ns=10 * at + 5)
        for at, ops in enumerate(steps)
        for place, op in enumerate(ops if isinstance(ops, list) else [ops])
    ]


def push(*elements: int, side: str = "left", status: Status = "ok") -> Op:
    return step("push", {"side": side, "elements": elements}, status=status)


def move(hop: tuple[str, str], element: int | None, status: Status = "ok") -> Op:
    return step("move", [hop], [element], status)


def pop(element: int | None) -> Op:
    return step("pop", None, element)


def unknown_pop(reason: str) -> Op:
    return step("pop", None, status="info", reason=reason)


def lists(**elements: list[int]) -> Op:
    return step("snapshot", None, elements)


def push_move(element: int, moved: int | None, status: Status = "ok") -> Op:
    return step("push_move", {"element": element, "target": "working0"}, moved, status)


def deliver(element: int | None, status: Status = "ok", group: str = "a") -> Op:
    return replace(step("move", [("waiting", "working")], [element], status, blocks=True), key=f"x/{group}")


def ack(element: int, count: int = 1, status: Status = "ok") -> Op:
    return replace(step("ack", [element], [count], status), key="x/a")


def reread(*elements: int) -> Op:
    return replace(step("reread", None, elements), key="x/a")


def entries(group: str = "a", **elements: list[int]) -> Op:
    return replace(lists(**elements), key=f"x/{group}")


def blocked_during(polls: int, **lags: int) -> list[Op]:
    """Returns a history in which a consumer of group `a` is blocked while `polls` polls return `lags`."""
    history = in_turn(deliver(None, "info"), *[step("lag", None, lags)] * polls, entries())
    return [replace(history[0], end_ns=history[-1].start_ns), *history[1:]]


def hset(value: int | None, status: Status = "ok", **more: Json) -> Op:
    return step("hset", {"group": "g", "value": value, **more}, status=status)


def hincrby(*after: int, status: Status = "ok") -> Op:
    return step("hincrby", {"group": "g", "by": 1}, {"g": after}, status)


def hget(*values: int | None) -> Op:
    return step("hget", None, {"g": values})


@pytest.mark.parametrize(
    "history",
    [
        in_turn(push(1, 2), push(3, side="right"), lists(waiting=[2, 1, 3]), move(TAKE, 3), move(FINISH, 3)),
        in_turn([push(1), push(2)], move(TAKE, 2), lists(waiting=[1], working0=[2])),
        in_turn(push(1, 2), [move(TAKE, 2), move(TAKE, 1)], lists(working0=[2, 1])),
        in_turn(push(1, status="info"), lists(), move(TAKE, None), lists(waiting=[1])),
        in_turn(push(1), move(TAKE, None, "info"), lists(waiting=[1]), move(FINISH, 1), lists(done=[1])),
        in_turn(push(1), [move(TAKE, 1), push(2, side="right")], lists(waiting=[2], working0=[1])),
        in_turn(push(1, 2), pop(1), unknown_pop(OWN_NODE), lists()),
        in_turn(push(1), step("pop", None, blocks=True), lists(waiting=[1])),
        in_turn(push(1), push_move(2, 1), push_move(3, None, "info"), lists(waiting=[3], working0=[2, 1])),
        in_turn(push(1, 2), deliver(1), deliver(1, group="b"), deliver(2), ack(2), entries(working=[1], done=[2])),
        in_turn(push(1), deliver(None, "info"), reread(1), ack(1, status="info"), ack(1, 0), entries(done=[1])),
        blocked_during(POLLS_MAX - 1, a=1, b=0),
        blocked_during(POLLS_MAX, a=0, b=1),
        in_turn(hset(1), hget(1, 1), hset(2, "info"), hget(1, 1), hget(2, 2), hset(None), hget(None, None)),
        in_turn(hset(1, expires=True), hget(1, 1), hget(None, None)),
        in_turn(hincrby(status="info"), hincrby(2, 2), hget(2, 2)),
    ],
)
def test_a_correct_history_passes(history: list[Op]) -> None:
    """Concurrent operations may take effect in any order, and those with unknown outcomes late or never."""
    verdict = combine(judge(history))
    assert verdict.ok, verdict.reason


@pytest.mark.slow
@pytest.mark.parametrize(
    ("history", "reason"),
    [
        (in_turn(push(1), lists()), "1 is lost"),
        (in_turn(push(1), move(TAKE, None, "info"), lists(), lists(working0=[1])), "after it had left"),
        (in_turn(push(1, status="info"), lists(waiting=[1]), lists()), "1 is lost"),
        (in_turn(push(1), lists(waiting=[1], done=[1])), "2 times"),
        (in_turn(push(1), move(TAKE, 1), move(TAKE, 1)), "from waiting twice"),
        (in_turn(push(1), move(TAKE, 1), lists(working1=[1])), "in both"),
        (in_turn(push(1), move(TAKE, 1), lists(waiting=[1])), "after it had left"),
        (in_turn(push(1), lists(waiting=[9, 1])), "nobody has pushed"),
        (in_turn(push(1, status="fail"), lists(waiting=[1])), "refused"),
        (in_turn(lists(waiting=[1]), push(1)), "before its push"),
        (in_turn(push(1, 2), move(TAKE, 2), lists(working0=[2, 1])), "moved by nobody"),
        (in_turn(push(1, 2), move(TAKE, None, "info"), lists(working0=[2, 1])), "moved by nobody"),
        (in_turn(push(1), move(TAKE, None, "fail"), lists(working0=[1])), "moved by nobody"),
        (in_turn(push(1), lists(working0=[1]), move(TAKE, None, "info")), "moved by nobody"),
        (in_turn(push(1), move(TAKE, None), lists(waiting=[1])), "seemed empty"),
        (in_turn(push(1), push(2), lists(waiting=[1, 2])), "wrong order"),
        (in_turn(push(1, 2), lists(waiting=[1, 2])), "wrong order"),
        (in_turn(push(1), push(2, side="right"), lists(waiting=[2, 1])), "wrong order"),
        (in_turn([push(1), push(2)], lists(waiting=[1, 2]), lists(waiting=[2, 1])), "wrong order"),
        (in_turn(push(1, 2), move(TAKE, 1), move(TAKE, 2), lists(working0=[1, 2])), "wrong order"),
        (in_turn(push(1), push(2), move(TAKE, 2), move(TAKE, 1)), "2 overtook 1"),
        (in_turn(push(1, 2), pop(2), lists()), "1 is lost"),
        (in_turn(push(1), unknown_pop("UNCERTAIN"), lists()), "1 is lost"),
        (in_turn(push(1, 2), unknown_pop(OWN_NODE), lists()), "is lost"),
        (in_turn(push(1), pop(1), lists(waiting=[1])), "after it had left"),
        (in_turn(push(1), push_move(2, 1), lists(waiting=[2, 2], working0=[1])), "2 times"),
        (in_turn(push(1), push_move(2, 1), lists(working0=[2, 1])), "moved by nobody"),
        (in_turn(push(1), entries(waiting=[1]), entries("b")), "1 is lost"),
        (in_turn(push(1), deliver(None, "info"), entries(done=[1])), "nobody has acknowledged"),
        (in_turn(push(1, 2), deliver(1), deliver(2), ack(2, status="info"), entries(done=[1], working=[2])), "nobody"),
        (in_turn(push(1), deliver(1), ack(1, 0), entries(done=[1])), "nobody has acknowledged"),
        (in_turn(push(1), entries(working=[1])), "moved by nobody"),
        (in_turn(push(1), deliver(1), deliver(1), entries(working=[1])), "from waiting twice"),
        (in_turn(push(1), push(2), deliver(2), entries(waiting=[1], working=[2])), "2 overtook 1"),
        (in_turn(push(1), deliver(1), ack(1), ack(1), entries(done=[1])), "from working twice"),
        (in_turn(push(1), deliver(1), ack(1), reread(1), entries(done=[1])), "after it had left"),
        (in_turn(deliver(9), entries(working=[9])), "nobody has pushed"),
        (blocked_during(POLLS_MAX, a=1, b=0), "missed its wake-up"),
        (in_turn(hset(1), [hset(2), hget(1, 2)]), "written together"),
        (in_turn(hset(1), [hset(None), hget(1, None)]), "written together"),
        (in_turn(hset(1), hset(2), hget(1, 1)), "hash: register"),
        (in_turn(hset(1), hget(None, None)), "hash: register"),
        (in_turn(hset(1, "fail"), hget(1, 1)), "hash: register"),
        (in_turn(hset(1, expires=True), hget(None, None), hget(1, 1)), "hash: register"),
        (in_turn(hincrby(1, 1), hincrby(3, 3)), "hash: counter"),
        (in_turn(hincrby(1, 1), hincrby(1, 1)), "hash: counter"),
        (in_turn(hset(1), step("hget", None, status="info", unexpected="ERR internal error")), "unexpected reply"),
    ],
)
def test_each_broken_promise_is_named(history: list[Op], reason: str) -> None:
    """Each history breaks one rule, and the verdict says which."""
    verdict = combine(judge(history))
    assert ("violation", True) == (verdict.kind, reason in verdict.reason), verdict.reason


@pytest.mark.parametrize(
    ("reason", "cause"), [(OWN_NODE, OWN_NODE), (CONNECTION, CONNECTION), ("UNCERTAIN", "own node lived")]
)
def test_a_lost_element_is_counted_under_its_cause(reason: str, cause: str) -> None:
    """Of three elements, one reaches its client, one is lost, and one stays."""
    counts = count_pop_losses(in_turn(push(1, 2, 3), pop(1), unknown_pop(reason), lists(waiting=[3])))
    assert {f"{LOST}: {cause}": 1} == {name: count for name, count in counts.items() if count and LOST in name}


@pytest.mark.parametrize(
    ("reply", "status", "unexpected"),
    [
        (b"*2\r\n$1\r\nq\r\n$%d\r\n%s\r\n" % (len(encode_value(7)), encode_value(7)), "ok", False),
        (b"*2\r\n$1\r\nq\r\n$3\r\n7:;\r\n", "info", True),
        (b"-TRYAGAIN later\r\n", "fail", False),
        (b"-UNCERTAIN perhaps\r\n", "info", False),
        (b"*1\r\n-ERR internal error\r\n", "info", True),
    ],
)
def test_a_reply_decides_the_status_of_its_operation(reply: bytes, status: Status, unexpected: bool) -> None:
    """A reply may arrive in pieces. A damaged value is unexpected, and so is an error that no fault explains."""
    exchange = PoppedQueues(Random(0)).draw(0)
    assert b"BRPOP" in exchange.begin()
    assert (b"", None) == (exchange.receive(reply[:-3]), exchange.status)
    exchange.receive(reply[-3:])
    assert (status, unexpected) == (exchange.status, "unexpected" in exchange.extra)
