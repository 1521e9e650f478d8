"""The product tells its errors apart by their class, and never by their text or metadata."""

import ast
import re
from collections.abc import Iterable, Iterator, Mapping

import pytest

from raftcache import errors
from tests.framework.sources import Module, own_modules

_ERROR = r"[\w.]*(error|failure|refusal|refused|cause|exc|outcome|result|response|reply)\w*(\[\w+\])?"
TEXT = re.compile(rf"(str\({_ERROR}\)|{_ERROR}\.(message|args\[0\])|\bwhy)(\.\w+\([^()]*\))*")
"""The expressions that are an error's text. Errors are found by the names that they have in this project."""
METADATA = re.compile(rf"{_ERROR}\.metadata(\.\w+\([^()]*\)|\[[^]]*\])?")
SEARCHES = frozenset({"startswith", "endswith", "find", "index", "match", "fullmatch", "search"})

ALLOWED: Mapping[str, str] = {
    "raftcache/auth/hashing.py: str(error).lower()": "Argon2 has one class for all its errors",
    "raftcache/migration/keys/collection_reader.py: str(reply)": "a Redis server's reply is only text",
    "raftcache/migration/keys/collection_reader.py: str(reply).removeprefix('ERR ')": "the same",
    "raftcache/migration/keys/collection_writer.py: str(rename_reply)": "the same",
    "raftcache/client/flows/retry.py: error.message": "it only avoids naming an endpoint twice",
    "raftcache/gateway/grpc/server/sign_in.py: error.message": "the key of a cache of encoded statuses",
    "raftcache/transport/local_node.py: why": "it only avoids logging the same line twice",
}


@pytest.fixture(scope="module")
def modules() -> list[Module]:
    """Parsed once for all tests here."""
    return own_modules()


def violations(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yields each error's text or metadata that is compared or searched, and each constant that is used as metadata."""
    for node in nodes:
        tested: list[ast.expr] = []
        match node:
            case ast.Compare(ops=[ast.Is() | ast.IsNot()]):
                pass
            case ast.Compare():
                tested = [node.left, *node.comparators]
            case ast.Match():
                tested = [node.subject]
            case ast.Call(func=ast.Attribute(value=searched, attr=method)) if method in SEARCHES:
                tested = [searched, *node.args]
            case ast.keyword(arg="metadata") if re.fullmatch(r"(dict\()?[A-Z_]+\)?", ast.unparse(node.value)):
                yield ast.unparse(node)
        yield from (each for each in map(ast.unparse, tested) if TEXT.fullmatch(each) or METADATA.fullmatch(each))


def test_no_error_is_recognised_by_its_text_or_metadata(modules: list[Module]) -> None:
    """A reworded message or a further fact must not change what the code does."""
    assert set(ALLOWED) == {f"{module.name}: {each}" for module in modules for each in violations(module.nodes)}


@pytest.mark.parametrize(
    "code",
    [
        "error.metadata == CONTENDED",
        "LOCAL.items() <= failure.error.metadata.items()",
        "'split' not in refusal.metadata",
        "error.metadata.get('refused') == 'TARGET'",
        "Unavailable('x', metadata=dict(LOCAL))",
        "str(error).startswith('ERR wrong')",
        "PORT in causes[each].message",
        "re.search('full', failure.message.lower())",
        "'certificate' in why",
    ],
)
def test_the_rule_finds_code_that_breaks_it(code: str) -> None:
    """Each way to recognise an error without its class is found."""
    assert 1 == len(list(violations(ast.walk(ast.parse(code)))))


def test_the_state_machine_raises_no_case(modules: list[Module]) -> None:
    """Its `Failure`, which sessions cache, keeps only the reason."""
    cases = {name for name, cls in vars(errors).items() if getattr(cls, "case", "")}
    nodes = [node for module in modules if module.name.startswith("raftcache/statemachine/") for node in module.nodes]
    assert cases
    # These end only an attempt to read, and never become a result.
    interruptions = {"FieldsDue", "NotCached", "RecordDamaged", "RecordLost"}
    assert interruptions == cases & {node.name for node in nodes if isinstance(node, ast.alias)}
