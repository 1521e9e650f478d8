"""`make test` reports its skipped tests in one line."""

import re

from tests.framework.processes.nodejs import needs_node
from tests.framework.processes.real_redis import NOT_COMPARED
from tests.framework.skips import summarize_skips
from tests.framework.sources import TOP


def test_skips_are_grouped_by_their_remedy() -> None:
    """The largest group comes first, and a reason without a known remedy is still counted."""
    assert (
        "4 skipped: 2 need Redis 7.4 (`make redis`), 1 needs Node.js and npm, 1 cannot run in this setup. "
        "PYTEST_ARGS=-ra lists them."
    ) == summarize_skips(["looks into /proc", needs_node.kwargs["reason"], NOT_COMPARED, NOT_COMPARED])


def test_make_test_lists_only_failures_and_errors() -> None:
    """The option precedes the user's arguments, so that those can override it."""
    assert re.search(r"^test:.*\n.* -rfE .*\$\(PYTEST_ARGS\)$", (TOP / "Makefile").read_text(), re.MULTILINE)
