"""Job queues in Redis lists, in a pinned database. The lists of a queue share no hash tag."""

from collections import deque
from collections.abc import Sequence
from random import Random

from faults.checkers import Verdict
from faults.checkers.collections.queues import DONE, WAITING, WORKING, check_queues, count_pop_losses
from faults.checkers.collections.replies import check_replies
from faults.history import Json, Op
from faults.scenarios.exchange import Aborted, Command, Exchange, Steps, UnexpectedReply, multi
from faults.scenarios.scenario import Scenario, decode_value, encode_value

WORKING_LISTS = (f"{WORKING}0", f"{WORKING}1")
LISTS = (WAITING, *WORKING_LISTS, DONE)
OPS_PER_QUEUE = 240
"""How often a queue is used before a new one replaces it. This keeps its snapshots small."""
BLOCK_SECONDS = (0.05, 0.2, 0.5)
HANDOFF_SHARE = 0.3
HANDOFFS = "pipelines whose element went to a blocked client"
RECENT_POPS = 8
"""Producers push to the queues of this many latest pops, most of which are still blocked."""


class ReliableQueues(Scenario):
    """Producers push elements, and consumers move them to a working list and on to a list of finished ones.

    A queue first grows, so that its pages split. Then it drains, so that they merge and consumers block. Beside it
    there is a queue that stays empty, whose pushes mostly find a blocked consumer.
    """

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self._drawn = 0

    def draw(self, client: int) -> Exchange:
        number, age = divmod(self._drawn, OPS_PER_QUEUE)
        if self.random.random() < HANDOFF_SHARE:
            return self._hand_off(f"h{number}")
        self._drawn += 1
        key, luck = f"q{number}", self.random.random()
        self.keys[key] = None
        if luck < (0.55 if age < OPS_PER_QUEUE // 5 else 0.08):
            return _push(self, key, self.random.choice([1, 1, 1, 2, 5]))
        if luck > 0.92:
            return self.read(key)
        working = self.random.choice(WORKING_LISTS)
        hops = self.random.choice(
            [[(WAITING, working)]] * 3 + [[(working, DONE)]] * 2 + [[(WAITING, working), (working, DONE)]]
        )
        moves: list[Command] = [
            ("LMOVE", f"{key}:{source}", f"{key}:{target}", "RIGHT", "LEFT") for source, target in hops
        ]
        way = "MULTI" if len(hops) > 1 else self.random.choice(["BLMOVE", "BLMOVE", "BRPOPLPUSH", "LMOVE", "WATCH"])
        steps = _move(way, moves, self.random.choice(BLOCK_SECONDS))
        return Exchange("move", key, hops, way, steps, extra={"blocks": way in ("BLMOVE", "BRPOPLPUSH")})

    def _hand_off(self, key: str) -> Exchange:
        """Returns a move that blocks, or a pipeline that pushes an element and tries to move it at once."""
        self.keys[key] = None
        target = self.random.choice(WORKING_LISTS)
        move: Command = ("LMOVE", f"{key}:{WAITING}", f"{key}:{target}", "RIGHT", "LEFT")
        if self.random.random() < 0.5:
            steps = _move("BLMOVE", [move], max(BLOCK_SECONDS))
            return Exchange("move", key, [(WAITING, target)], "BLMOVE", steps, extra={"blocks": True})
        element = self.fresh()
        argument: Json = {"element": element, "target": target}
        return Exchange("push_move", key, argument, "pipeline", _push_move(move, element), is_atomic=False)

    def read(self, key: str) -> Exchange:
        return Exchange("snapshot", key, None, "MULTI", _snapshot(key))

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_replies(history), check_queues(history)]

    def count(self, history: Sequence[Op]) -> dict[str, int]:
        return {HANDOFFS: sum(op.op == "push_move" and op.ok and op.result is None for op in history)}


class PoppedQueues(ReliableQueues):
    """Consumers take elements by BRPOP, which loses one if its reply never arrives. The scenario counts those losses.

    Each consumer has a queue of its own, and leaves it after an unknown outcome. So each loss has exactly one cause.
    """

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self._recent: deque[str] = deque(maxlen=RECENT_POPS)
        self._pops: dict[int, int] = {}
        """How many pops each client has begun."""

    def draw(self, client: int) -> Exchange:
        luck = self.random.random()
        if self._recent and luck < 0.5:
            key = self.random.choice(self._recent)
            return self.read(key) if luck < 0.02 else _push(self, key, self.random.choice([1, 1, 2]))
        self._pops[client] = self._pops.get(client, 0) + 1
        key = f"p{client}.{self._pops[client] // (OPS_PER_QUEUE // 2)}"
        self.keys[key] = None
        self._recent.append(key)
        return Exchange("pop", key, None, "BRPOP", _pop(key, self.random.choice(BLOCK_SECONDS)), extra={"blocks": True})

    def count(self, history: Sequence[Op]) -> dict[str, int]:
        return count_pop_losses(history)


def _push(scenario: Scenario, key: str, count: int) -> Exchange:
    """Returns a push of `count` new elements. One in five goes to the right end, from which consumers take."""
    side, way = scenario.random.choice([("left", "LPUSH")] * 4 + [("right", "RPUSH")])
    elements = [scenario.fresh() for _ in range(count)]

    def steps() -> Steps:
        yield [(way, f"{key}:{WAITING}", *map(encode_value, elements))]
        return None

    return Exchange("push", key, {"side": side, "elements": elements}, way, steps())


def _push_move(move: Command, element: int) -> Steps:
    """Pushes and moves in one pipeline, between increments that show whether its commands ran once and in order.

    If the push wakes a blocked client, the leader ends the pipeline before the move, and the node sends the rest again.
    """
    waiting, count = move[1], ("INCR", f"count{element}")
    replies = yield [count, ("LPUSH", waiting, encode_value(element)), count, move, count, ("LRANGE", waiting, 0, -1)]
    if replies[::2] != [1, 2, 3]:
        raise UnexpectedReply(f"a pipeline has counted {replies[::2]}")
    if replies[3] is None and encode_value(element) in replies[5]:
        raise UnexpectedReply("a move has overtaken the push before it")
    return decode_value(replies[3])


def _move(way: str, moves: list[Command], block_seconds: float) -> Steps:
    """Does what the LMOVE commands in `moves` do, by the commands that `way` names."""
    _, source, target, *sides = moves[0]
    match way:
        case "BLMOVE":
            moved = yield [(way, source, target, *sides, block_seconds)]
        case "BRPOPLPUSH":
            moved = yield [(way, source, target, block_seconds)]
        case "LMOVE":
            moved = yield moves
        case "MULTI":
            moved = yield from multi(*moves)
        case _:
            _, element = yield [("WATCH", source), ("LINDEX", source, -1)]
            if element is None:
                raise Aborted
            yield from multi(("LREM", source, -1, element), ("LPUSH", target, element))
            moved = [element]
    return [decode_value(each) for each in moved]


def _pop(key: str, block_seconds: float) -> Steps:
    # Job queues wait on several lists, one for each priority. Here the first is always empty.
    [popped] = yield [("BRPOP", f"{key}:urgent", f"{key}:{WAITING}", block_seconds)]
    return None if popped is None else decode_value(popped[1])


def _snapshot(key: str) -> Steps:
    lists = yield from multi(*(("LRANGE", f"{key}:{name}", 0, -1) for name in LISTS))
    return {name: [decode_value(each) for each in values] for name, values in zip(LISTS, lists, strict=True)}
