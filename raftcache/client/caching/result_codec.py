"""Encodes the results of one `@cached` function, so that a hit has the value and the types that the call returned."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from raftcache.client.caching.copy_check import check_copy
from raftcache.client.caching.return_annotation import Annotation
from raftcache.client.caching.typed_codec import TypedCodec
from raftcache.client.model.codecs import Codec

UNSTORABLE_ADVICE = "convert the result, or choose another codec; `codecs.signed_pickle(secret)` supports most objects"


@dataclass(frozen=True, slots=True)
class EncodedResult:
    """A result of the function that is ready to be stored."""

    data: bytes | None
    """The encoded result, or None for a result of None."""
    value: Any
    """The result as it is decoded from `data`."""


class ResultCodec:
    """Combines a function's return annotation with the codec that the user has `chosen`, or else with `TypedCodec`."""

    def __init__(self, function: Callable[..., Any], annotation: Any, chosen: Codec | None) -> None:
        self._declared = Any if annotation is inspect.Signature.empty else annotation
        self._namespace = getattr(inspect.unwrap(function), "__globals__", {})
        self._chosen = chosen

    def problems(self) -> list[str]:
        """Returns the reason for each class in the annotation that the default codec cannot store, if that is used."""
        return [] if self._chosen else TypedCodec(Annotation(self._declared, self._namespace).classes).problems

    @cached_property
    def name(self) -> str:
        """Identifies the codec, the annotation and the fields of its classes. Functions share results only if they agree
        on it.
        """
        return f"{self._codec.name} {self._annotation.digest}"

    def encode(self, result: Any) -> EncodedResult:
        """Encodes `result`. Raises: `TypeError` with advice if it would not come back as it is."""
        if result is None:
            return EncodedResult(None, None)
        codec = self._codec
        try:
            data = codec.encode(result)
            copy = codec.decode(data)
            if not codec.trusted:
                check_copy(result, copy)
        except (TypeError, ValueError, ArithmeticError, RecursionError) as error:
            if codec is self._chosen and codec.trusted:
                raise
            raise TypeError(
                f"the codec {codec.name} cannot store this result ({error}): {UNSTORABLE_ADVICE}"
            ) from error
        return EncodedResult(data, copy)

    def decode(self, data: bytes | None) -> Any:
        """Decodes `EncodedResult.data`. Raises: `ValueError` if it is unreadable."""
        return None if data is None else self._codec.decode(data)

    @cached_property
    def _annotation(self) -> Annotation:
        """The return annotation as of the first call, by which time its forward references are usually defined."""
        return Annotation(self._declared, self._namespace)

    @cached_property
    def _codec(self) -> Codec:
        if self._chosen is not None:
            return self._chosen
        typed = TypedCodec(self._annotation.classes)
        # It is trusted because it applies `check_copy` itself, to the few parts that it could change.
        return Codec("typed JSON", typed.encode, typed.decode, trusted=True)
