"""A bit that flips in a page of the live state hides no key: the records have checksums, the pages around them have none."""

import os
import subprocess
import sys
from collections import Counter

import pytest

FLIPS = 80


@pytest.mark.slow
@pytest.mark.parametrize(
    "believed", [False, pytest.param(True, marks=pytest.mark.interpreted)], ids=["checked", "canary"]
)
def test_flipped_bit_in_a_page_hides_no_key(believed: bool) -> None:
    """After a bit flip every read is correct or refused, or the process dies; the canary without miss checks does lose
    keys.
    """
    outcomes: Counter[str] = Counter()
    number = 0
    while number < FLIPS:
        command = [sys.executable, "-m", "tests.framework.storage.flipped_pages", str(number), str(FLIPS)]
        environment = os.environ | ({"BELIEVE_MISSES": "1"} if believed else {})
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert ended.returncode <= 0, ended.stderr
        said = [line.split(" ", 1)[1] for line in ended.stdout.splitlines()]
        outcomes.update(said)
        number += len(said) + 1
    assert outcomes["sound"] > 0
    assert believed == any(outcome.startswith("denied") for outcome in outcomes), outcomes
