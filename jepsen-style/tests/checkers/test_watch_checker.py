"""The checker of watches, on histories that are wrong in one way each."""

import pytest

from faults.checkers.watch import check_watch
from faults.history import Op


@pytest.mark.parametrize(
    ("start", "responses", "reason"),
    [
        (0, [(0, ""), (1, "1a 1b"), (2, "2a 2b"), (5, "")], "all six"),
        (0, [(0, "")], "no event"),
        (0, [(0, ""), (2, "2a 2b 1a 1b")], "ordered"),
        (0, [(0, ""), (1, "1a 1b"), (1, "1a 1b")], "unique"),
        (0, [(0, ""), (1, "1a"), (1, "1b")], "atomic"),
        (0, [(0, ""), (2, "2a 2b")], "reliable"),
        (2, [(2, ""), (3, "3a 3b")], "reliable: nobody"),
        (0, [(1, ""), (2, "2a 2b")], "resumable"),
        (None, [(0, "")], "resumable: now"),
        (None, [(2, "")], "resumable: now"),
        (0, [(0, ""), (1, "")], "bookmarkable"),
        (0, [(0, ""), (0, "1a 1b")], "bookmarkable"),
        (1, [(1, ""), (0, "")], "bookmarkable"),
    ],
)
def test_each_broken_guarantee_is_named(start: int | None, responses: list[tuple[int, str]], reason: str) -> None:
    """Revision 1 is written before the watch and 2 during it. Responses have a position, and events as revision and half."""
    history = [Op(0, "k", "write_pair", n, None, 10 * n, 10 * n + 1, "ok", revision=n) for n in (1, 2)]
    result = [
        {"position": {"k": at}, "at_ns": 16, "events": [["k", half, int(n), int(n)] for n, half in events.split()]}
        for at, events in responses
    ]
    verdict = check_watch([*history, Op(1, "", "watch", None if start is None else {"k": start}, result, 15, 30, "ok")])
    assert (True, reason == "all six") == (reason in verdict.reason, verdict.ok)
