"""Finds out which parameters of a `@cached` function receive the arguments of a call.

That is uncertain if another decorator stands between `@cached` and the function, because `functools.wraps` shows the
function's signature, whatever the wrapper does. For example:

    @cached(rc, ttl=60, key="orders:{page}")
    @with_session
    def orders(session, page=1): ...

`orders(2)` means `session=2` if the wrapper passes its arguments on, and `page=2` if it supplies the session. Each such
possibility is a *reading* of the call. The signature's own reading names the result. All readings go into its variant and
its tags, so the result is right whichever of them is true. Nothing is uncertain if the wrapper declares its `__signature__`,
or if its source shows that it only passes its arguments on.

Two alternatives were rejected. Refusing such calls would break the many wrappers that change nothing. Watching what the
function receives would not help a process that only gets hits, or only invalidates.
"""

import ast
import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from inspect import BoundArguments, Parameter
from types import FunctionType
from typing import Any, NoReturn

if sys.version_info >= (3, 14):
    from annotationlib import Format

    # An annotation may name a class that is defined later, or imported only for type checkers.
    _signature_of = partial(inspect.signature, annotation_format=Format.STRING)
else:
    _signature_of = inspect.signature


class _Supplied:
    """Stands for an argument that a wrapper supplies. Its value is unknown, so no key or tag can be made of it."""

    def __repr__(self) -> NoReturn:
        raise TypeError("the argument is supplied by another decorator")


_SUPPLIED = _Supplied()


class ArgumentBinder:
    """Binds the arguments of calls to the parameters of one function."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.signature = _signature_of(function)
        positional = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
        self._names = [name for name, each in self.signature.parameters.items() if each.kind in positional]
        *_, scope, self._name = f".{getattr(function, '__qualname__', '')}".split(".")
        self._class_name = scope if self._names[:1] == ["self"] and scope.isidentifier() else ""
        """The name of the class if the function is a method."""
        wrappers = list(_unknown_wrappers(function))
        self.is_certain = not wrappers
        """Whether every call has only the reading that `bind` returns."""
        self._named = max((each.__code__.co_argcount for each in wrappers if type(each) is FunctionType), default=0)
        """How many leading arguments a wrapper names, and so may keep for itself."""

    def bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> BoundArguments:
        """Returns the signature's reading of a call, with defaults. Raises: `TypeError` if the arguments do not fit."""
        bound = self.signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound

    def other_readings(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[BoundArguments]:
        """Returns the readings in which a wrapper supplies or keeps positional arguments."""
        kept = [args[:lo] + args[hi:] for hi in range(1, self._named + 1) for lo in range(hi)]
        return self._bind_all([(each, kwargs) for each in (*self._with_supplied(args), *kept)])

    def with_supplied_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[BoundArguments]:
        """Returns the readings in which a wrapper or a bound method supplies positional arguments."""
        return self._bind_all([(each, kwargs) for each in self._with_supplied(args)])

    def check_instance(self, bound: BoundArguments) -> None:
        """Raises `TypeError` if the function is a method, and `self` is not an instance of its class."""
        if self._class_name and not any(each.__name__ == self._class_name for each in type(bound.args[0]).__mro__):
            raise TypeError(f"pass the instance too, as in {self._class_name}.{self._name}.invalidate(instance, ...)")

    def other_spellings(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[BoundArguments]:
        """Returns what `bind` makes of the calls that mean the same as this one if a wrapper supplies arguments. They
        differ in which arguments are passed by position.
        """
        calls = []
        for reading in self.with_supplied_arguments(args, kwargs):
            passed = [pair for pair in zip(self._names, reading.args, strict=False) if pair[1] is not _SUPPLIED]
            values = tuple(value for _, value in passed)
            calls += [(values[:count], dict(passed[count:]) | reading.kwargs) for count in range(len(passed) + 1)]
        return self._bind_all(calls)

    def _with_supplied(self, args: tuple[Any, ...]) -> Iterator[tuple[Any, ...]]:
        """Yields `args` with supplied arguments at the front, after `self`, or after an argument that a wrapper names."""
        is_method = self._names[:1] in (["self"], ["cls"])
        for position in range(min(max(self._named, is_method), len(args)) + 1):
            for count in range(1, len(self._names) - position + 1):
                yield (*args[:position], *[_SUPPLIED] * count, *args[position:])

    def _bind_all(self, calls: list[tuple[tuple[Any, ...], dict[str, Any]]]) -> list[BoundArguments]:
        """Binds those of `calls` that fit the signature."""
        readings = []
        for args, kwargs in calls:
            with suppress(TypeError):
                readings.append(self.bind(args, kwargs))
        return readings


def _unknown_wrappers(function: Any) -> Iterator[Any]:
    """Yields the wrappers that `inspect.signature` looks through, although they may change the arguments."""
    if inspect.ismethod(function):
        yield from _unknown_wrappers(function.__func__)
    elif (wrapped := getattr(function, "__wrapped__", None)) is not None:
        # `functools.wraps` copies a signature that the wrapped function has declared.
        declared = getattr(function, "__signature__", None)
        if declared is None or declared is getattr(wrapped, "__signature__", None):
            if not _passes_arguments_on(function):
                yield function
            yield from _unknown_wrappers(wrapped)
    elif isinstance(function, partial):
        yield from _unknown_wrappers(function.func)
    elif isinstance(method := inspect.getattr_static(type(function), "__call__", None), FunctionType):
        yield from _unknown_wrappers(method)


def _passes_arguments_on(wrapper: Any) -> bool:
    """Returns whether the source of `wrapper` shows that it calls the wrapped function only as `f(*args, **kwargs)`."""
    if type(wrapper) is not FunctionType:
        return False
    try:
        definition = ast.parse(textwrap.dedent(inspect.getsource(wrapper.__code__))).body[0]
        cells = zip(wrapper.__code__.co_freevars, wrapper.__closure__ or (), strict=True)
        [name] = [name for name, cell in cells if cell.cell_contents is getattr(wrapper, "__wrapped__", None)]
    except (OSError, SyntaxError, ValueError):
        return False
    if not isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef):
        return False
    own = definition.args
    if own.posonlyargs or own.args or own.kwonlyargs or own.vararg is None or own.kwarg is None:
        return False
    nodes = [node for statement in definition.body for node in ast.walk(statement)]
    texts = [ast.unparse(node) for node in nodes if isinstance(node, ast.Call | ast.Attribute | ast.Name | ast.arg)]
    calls = texts.count(f"{name}(*{own.vararg.arg}, **{own.kwarg.arg})")
    labels = texts.count(f"{name}.__name__") + texts.count(f"{name}.__qualname__")
    # Any other use of these three names could change what the function receives.
    uses = [texts.count(name) - labels, texts.count(own.vararg.arg), texts.count(own.kwarg.arg)]
    return calls > 0 and uses == [calls] * 3
