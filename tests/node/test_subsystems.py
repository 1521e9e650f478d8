"""The core and the subsystems leave none of their parts unconnected: its RPCs, its timers and its `close`."""

import inspect
import re
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest

import raftcache
from raftcache.node.engine import Engine
from tests.framework.nodes.cluster import InProcessCluster

PERIODIC = re.compile(r"tick.*|forget_.*|housekeep|check_(disk|space)|sample|expire|retry_save|end_period")
"""The names of the methods that are meant for a timer."""
SERVED_BY_THE_PROCESS = {"AUTH_STATE", "EXAMINE_NODE", "LIST_EVENTS", "NODE_LOAD", "STORE_EVENTS"}
"""The RPCs whose handlers only a real server builds."""


def methods_of_parts(engine: Engine, names: re.Pattern[str]) -> list[Callable[[], None]]:
    """Returns the methods with these names and no parameters, of all that the core and the subsystems expose."""
    owners = engine.core, engine.storage, engine.repair, engine.caching, engine.topology
    parts = [part for owner in owners for name, part in vars(owner).items() if not name.startswith("_")]
    methods = [getattr(part, name) for part in parts for name in dir(part) if names.fullmatch(name)]
    return [each for each in methods if inspect.ismethod(each) and not inspect.signature(each).parameters]


def test_every_declared_rpc_is_served() -> None:
    """Callers take a missing handler for an older release, and carry on without the response."""
    root = Path(raftcache.__file__).parent
    declared = {
        name: int(number)
        for package in ("shard", "node", "controller")
        for path in (root / package).rglob("*.py")
        for name, number in re.findall(r"^(\w+)\b.* = Rpc\(\s*(\d+)", path.read_text(), re.MULTILINE)
    }
    served = InProcessCluster(1).lead().engine.core.env.rpc._handlers
    assert SERVED_BY_THE_PROCESS == {name for name, number in declared.items() if number not in served}


@pytest.mark.interpreted
def test_every_periodic_method_has_one_timer() -> None:
    """A chore that never runs may only leak memory, which no other test notices."""
    engine = InProcessCluster(1).lead().engine
    timers = [function for _, _, function in engine.core.env.timers._timers]
    periodic = methods_of_parts(engine, PERIODIC)
    assert engine.caching.clock_sync.forget_removed in periodic
    assert [] == [each.__qualname__ for each in periodic if timers.count(each) != 1]


@pytest.mark.interpreted
def test_every_part_is_closed_once() -> None:
    """One that stays open would go on working with closed databases."""
    engine = InProcessCluster(1).lead().engine
    with ExitStack() as stack:
        spies = {
            each.__qualname__: stack.enter_context(patch.object(type(each.__self__), "close", side_effect=each))
            for each in methods_of_parts(engine, re.compile("close"))
        }
        engine.close()
    assert "StepRunner.close" in spies
    assert [] == [name for name, spy in spies.items() if spy.call_count != 1]
