"""Finds replies that no fault explains, such as an internal error. Other checkers take them for unknown outcomes."""

from collections.abc import Sequence

from faults.checkers.verdict import Verdict, ok, violation
from faults.history import Op


def check_replies(history: Sequence[Op]) -> Verdict:
    """Checks that no operation has `extra.unexpected`, by which a client reports a reply that it should never get."""
    for op in history:
        if "unexpected" in op.extra:
            return violation("replies", f"unexpected reply: {op.extra['unexpected']} (key {op.key})", [op])
    return ok("replies", "all errors were TRYAGAIN, UNCERTAIN or OOM")
