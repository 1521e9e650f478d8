"""The default codec of `@cached`, which restores a result with its types.

**The format** is JSON in which every value that JSON lacks becomes `{"!tag": state}` (see `state_converters`). For
example, `(1, Decimal("2.50"))` is stored as `{"!tuple":[1,{"!Decimal":"2.50"}]}`. Types are compared exactly, so an enum
member or a `Counter` is never taken for the `str` or dict that it equals.

**A stored tag never causes an import.** It can only select a standard type, a class in the function's return
annotation, or a class that the function has already returned in this process. Any other tag is a miss, after which the
function runs and its class is known. That is how subclasses, `Any` and unresolvable annotations work. The tag of a class
includes a hash of its fields, so another release's version of the class is unknown too.

The rejected alternative is to pass the whole result through pydantic's `dump_json` and `validate_json`. Those describe
an API and do not make a copy: they drop excluded fields, run validators a second time, guess the member of a union, and
turn a subclass into its base. They also lose a `ZoneInfo` and the set of unset fields, which `==` does not notice.
"""

import hashlib
import json
from collections.abc import Iterable
from types import CodeType, FunctionType, NoneType
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from raftcache.client.caching.cache_keys import canonical_text
from raftcache.client.caching.module_names import class_name, module_name
from raftcache.client.caching.object_state import has_attribute_state, is_named_tuple
from raftcache.client.caching.return_annotation import Annotation
from raftcache.client.caching.state_converters import WELL_KNOWN, Factory, converter_of

_JSON_SCALARS = frozenset({NoneType, bool, int, float, str})
_JSON_KEYS = frozenset({str})
_MARK = "!"
_FACTORY_TAG = f"{_MARK}factory"
_TAGS = {kind: _MARK + kind.__name__ for kind in WELL_KNOWN}
_CLASSES = {tag: kind for kind, tag in _TAGS.items()}
_ENCODER = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, check_circular=False)


class TypedCodec:
    """Encodes the results of one function, whose annotation mentions the classes `declared`."""

    def __init__(self, declared: Iterable[type]) -> None:
        self._tags: WeakKeyDictionary[type, str] = WeakKeyDictionary()
        self._classes: WeakValueDictionary[str, type] = WeakValueDictionary()
        self._functions: dict[str, FunctionType] = {}
        """The factories of the `defaultdict`s that the function has returned, by tag."""
        self._decoder = json.JSONDecoder(object_hook=self._restore)
        self.problems: list[str] = []
        """The reason for each declared class that cannot be stored."""
        for kind in filter(_is_concrete, declared):
            try:
                converter_of(kind)
                self._register(kind)
            except TypeError as error:
                # The function may return a dataclass that derives from `kind`.
                subclasses: list[type] = type.__subclasses__(kind)
                if not any(has_attribute_state(each) or is_named_tuple(each) for each in subclasses):
                    self.problems.append(str(error))

    def encode(self, value: Any) -> bytes:
        """Returns `value` as bytes. Raises: `TypeError` or `ValueError` if a part of it could not be restored."""
        return _ENCODER.encode(self._flatten(value)).encode(errors="surrogatepass")

    def decode(self, data: bytes) -> Any:
        """Returns the stored result. Raises: `ValueError` if it is malformed, or has a class that is unknown here."""
        text = data.decode(errors="surrogatepass")
        try:
            return self._decoder.decode(text) if '{"' + _MARK in text else json.loads(text)
        except (TypeError, LookupError, AttributeError, ArithmeticError, RecursionError) as error:
            raise ValueError(f"the stored result is unreadable: {error!r}") from error

    def _flatten(self, value: Any) -> Any:
        """Converts `value` to the types of JSON."""
        kind: type = type(value)
        if kind in _JSON_SCALARS:
            return value
        if kind is list:
            if _JSON_SCALARS.issuperset(map(type, value)):
                return value
            return list(map(self._flatten, value))
        if kind is dict and _JSON_KEYS.issuperset(map(type, value)) and not _is_tagged(value):
            flat = value.copy()
            for key, item in value.items():
                if type(item) not in _JSON_SCALARS:
                    flat[key] = self._flatten(item)
            return flat
        if kind is Factory:
            return {_FACTORY_TAG: self._register_factory(value.function)}
        state = converter_of(kind).dump(value)
        return {_TAGS.get(kind) or self._register_returned(kind): self._flatten(state)}

    def _restore(self, found: dict[str, Any]) -> Any:
        if not _is_tagged(found):
            return found
        [(tag, state)] = found.items()
        if tag == _FACTORY_TAG:
            return _CLASSES.get(state) or self._functions.get(state) or self._classes[state]
        return converter_of(_CLASSES.get(tag) or self._classes[tag]).load(state)

    def _register(self, kind: type) -> str:
        """Returns the tag of `kind`. From now on, that tag is decoded, as the first class that was given it."""
        tag = _TAGS.get(kind) or self._tags.get(kind)
        if tag is None:
            tag = self._tags[kind] = f"{_MARK}{kind.__name__}#{Annotation(kind, {}).digest}"
        self._classes.setdefault(tag, kind)
        return tag

    def _register_returned(self, kind: type) -> str:
        """Returns the tag of `kind`. Raises: `TypeError` if that would be decoded as another class."""
        tag = self._register(kind)
        # Database drivers create a named tuple class for each query, so not even two calls have the same class.
        if self._classes.get(tag, kind) is not kind and not is_named_tuple(kind):
            raise TypeError(f"two different classes are named {class_name(kind)}")
        return tag

    def _register_factory(self, factory: Any) -> str:
        """Returns the tag of a `defaultdict`'s factory. Raises: `TypeError` if it has state that a tag cannot show."""
        if isinstance(factory, type):
            return self._register_returned(factory)
        if type(factory) is not FunctionType:
            raise TypeError("the factory of a defaultdict must be a class or a plain function")
        # Each call creates its lambda anew, so a function is identified by its code.
        parts = [module_name(factory.__globals__), factory.__qualname__, _code_parts(factory.__code__)]
        if factory.__closure__ or factory.__defaults__ or factory.__kwdefaults__:
            raise TypeError("the factory of a defaultdict must not capture variables")
        tag = hashlib.sha256(canonical_text(parts).encode()).hexdigest()[:16]
        self._functions.setdefault(tag, factory)
        return tag


def _is_tagged(value: dict[str, Any]) -> bool:
    return len(value) == 1 and next(iter(value)).startswith(_MARK)


def _code_parts(code: CodeType) -> list[Any]:
    constants = [_code_parts(each) if isinstance(each, CodeType) else each for each in code.co_consts]
    return [code.co_code, code.co_names, constants]


def _is_concrete(kind: type) -> bool:
    """Returns whether `kind` says more about the class of a result than `Sequence`, a protocol or a `TypedDict` does."""
    if getattr(kind, "_is_protocol", False) or hasattr(kind, "__total__"):
        return False
    return not any(issubclass(each, kind) for each in (*_JSON_SCALARS, list, dict, set))
