"""Limits the branches of a function and the fields of a class, so that complexity cannot grow unseen.

Lines are a poor measure, because denser code and shorter docstrings reduce them. Each exception below has a reason, and a
number that may only fall. An exception that is no longer needed fails the test as well.
"""

import ast
from collections.abc import Callable, Iterable, Mapping

import pytest

from tests.framework.sources import Module, own_modules

LIMIT = 20
"""A function with this many branches, or a class with this many fields, usually hides a concept that needs a name."""

BRANCHING_FUNCTIONS: Mapping[str, tuple[int, str]] = {
    "raftcache/redis/protocol/replies.py: encode": (20, "a flat list of the types of reply, the most frequent first"),
}

LARGE_CLASSES: Mapping[str, tuple[int, str]] = {
    "raftcache/config/settings.py: LimitsSection": (25, "a table of settings"),
    "raftcache/node/engine.py: Engine": (28, "nearly all fields are the components that it builds"),
    "raftcache/node/status.py: NodeStatus": (29, "a report, which mirrors a message of the admin API"),
    "raftcache/node/status.py: ReplicaStatus": (24, "a report, which mirrors a message of the admin API"),
    "raftcache/raft/core.py: Raft": (38, "it follows the paper, which describes one state"),
    "raftcache/shard/env.py: Env": (22, "a table of the services that the components of a node share"),
    "raftcache/shard/replica/replica.py: Replica": (36, "it joins the components and counters of one replica"),
    "raftcache/shard/request.py: Request": (28, "each operation allocates one, so parts would cost every Get and Put"),
    "raftcache/telemetry/facts.py: NodeFacts": (24, "a report"),
    "raftcache/telemetry/metrics.py: Metrics": (25, "a table of metrics"),
    "raftcache/telemetry/samples.py: NodeSample": (57, "a table of measurements"),
    "raftcache/telemetry/samples.py: ShardSample": (21, "a table of measurements"),
}

_BRANCHES = (ast.If, ast.IfExp, ast.While, ast.For, ast.ExceptHandler, ast.comprehension, ast.match_case)


def branches(node: ast.AST) -> int:
    """Returns the number of paths through a function, counting each `and` and `or`. For any other node it returns 0."""
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return 0
    return 1 + sum(
        len(each.values) - 1 if isinstance(each, ast.BoolOp) else isinstance(each, _BRANCHES) for each in ast.walk(node)
    )


def fields(node: ast.AST) -> int:
    """Returns the number of fields that a class declares or its `__init__` sets. For any other node it returns 0."""
    if not isinstance(node, ast.ClassDef):
        return 0
    assigned = {
        each.attr
        for method in node.body
        if isinstance(method, ast.FunctionDef) and method.name == "__init__"
        for each in ast.walk(method)
        if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store)
    }
    return len(assigned) + sum(isinstance(each, ast.AnnAssign) for each in node.body)


def beyond_the_limit(modules: Iterable[Module], measure: Callable[[ast.AST], int]) -> dict[str, int]:
    """Returns the size of each definition whose `measure` reaches `LIMIT`."""
    return {
        f"{module.name}: {node.name}": size
        for module in modules
        for node in module.nodes
        if (size := measure(node)) >= LIMIT
    }


@pytest.mark.parametrize(("measure", "exceptions"), [(branches, BRANCHING_FUNCTIONS), (fields, LARGE_CLASSES)])
def test_only_the_listed_definitions_reach_the_limit(
    measure: Callable[[ast.AST], int], exceptions: Mapping[str, tuple[int, str]]
) -> None:
    """The lists have exactly these definitions, with their current sizes."""
    advice = f"stay below {LIMIT} {measure.__name__} by naming the hidden concept, not by cutting arbitrary pieces"
    assert {name: size for name, (size, _) in exceptions.items()} == beyond_the_limit(own_modules(), measure), advice


def test_branches_and_fields_are_counted() -> None:
    """The canary, with the kinds of branch and field that ruff does not count."""
    (function,) = ast.parse("def f(a, b): return [x for x in a if x] if a and b or f else 0").body
    (declared,) = ast.parse("class C:\n a: int\n def __init__(self): self.b, self.c = 0, self.a").body
    assert (5, 3) == (branches(function), fields(declared))
