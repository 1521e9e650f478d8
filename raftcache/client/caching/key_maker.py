"""Applies the `key` and `tags` parameters of `@cached` to the calls of one function."""

from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from inspect import BoundArguments
from typing import Any, TypeVar

from raftcache.client.caching.argument_binding import ArgumentBinder
from raftcache.client.caching.cache_keys import CallKey, KeyTemplate, canonical_text, custom_key, equality_text
from raftcache.client.caching.function_identity import identify

T = TypeVar("T")


class KeyMaker:
    """Makes the keys and tags of a function's calls. `key_space` identifies the cluster and namespace of its results."""

    def __init__(
        self,
        function: Callable[..., Any],
        key_space: Hashable,
        *,
        key: str | Callable[..., str] | None,
        tags: Sequence[str] | Callable[..., Iterable[str]],
    ) -> None:
        self._key = identify(function, key_space) if key is None else key if callable(key) else KeyTemplate(key)
        """The prefix of the default keys, or else the user's function or template."""
        if isinstance(self._key, KeyTemplate):
            self._key.check_lossless()
        self._tags = tags if callable(tags) else [KeyTemplate(tag) for tag in _tag_list(tags)]
        self._binder = ArgumentBinder(function)
        self.signature = self._binder.signature

    def key_and_tags(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], *, cached_properties: bool = True
    ) -> tuple[CallKey, list[str]]:
        """Returns the key and the tags of a call. Without `cached_properties`, the key ignores what the cached
        properties of the arguments have stored.

        Raises: `TypeError` if the arguments do not fit the function, or cannot be part of a key or tag.
        """
        bound, key_of = self._binder.bind(args, kwargs), partial(self._key_of, cached_properties=cached_properties)
        tags, key = self._tags_of(bound), key_of(bound)
        if self._binder.is_certain:
            return key, tags
        others = self._binder.other_readings(args, kwargs)
        for more in _where_possible(self._tags_of, others):
            tags += [tag for tag in more if tag and isinstance(tag, str)]
        # The wrapper may replace defaults, so it matters which arguments were passed.
        variant = [key.variant, len(args), sorted(kwargs), [each.variant for each in _where_possible(key_of, others)]]
        return CallKey(key.name, ascii(variant)), tags

    def names_to_invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[str]:
        """Returns the names of the results of all calls with equal arguments. Raises: as `key_and_tags` does."""
        key_of = partial(self._key_of, cached_properties=False)
        bound = self._binder.bind(args, kwargs)
        if isinstance(self._key, CallKey):
            self._binder.check_instance(bound)
        # A bound method or a decorator above `@cached` supplies its arguments to a call, but not to `invalidate`.
        others = self._binder.with_supplied_arguments(args, kwargs)
        if not self._binder.is_certain:
            others += self._binder.other_spellings(args, kwargs)
        keys = [key_of(bound), *(key for key in _where_possible(key_of, others) if key.name)]
        return list(dict.fromkeys(key.name for key in keys))

    def _key_of(self, bound: BoundArguments, *, cached_properties: bool) -> CallKey:
        if isinstance(self._key, KeyTemplate):
            return self._key.key(bound.arguments)
        if not isinstance(self._key, CallKey):
            return custom_key(self._key(*bound.args, **bound.kwargs), bound.arguments)
        prefix, names, variants = self._key, [], []
        for parameter, value in bound.arguments.items():
            try:
                variants.append(canonical_text(value, models=True, cached_properties=cached_properties))
                names.append(equality_text(value))
            except TypeError as error:
                raise TypeError(f"in the argument `{parameter}` of {prefix.name}: {error}") from None
        return CallKey(f"{prefix.name}({','.join(names)})", f"{prefix.variant}({','.join(variants)})")

    def _tags_of(self, bound: BoundArguments) -> list[str]:
        if callable(self._tags):
            return _tag_list(self._tags(*bound.args, **bound.kwargs))
        return [tag.tag(bound.arguments) for tag in self._tags]


def _where_possible(make: Callable[[BoundArguments], T], readings: list[BoundArguments]) -> list[T]:
    """Applies `make` to each reading of a call, and leaves out those for which it fails."""
    results = []
    for reading in readings:
        # A false reading gives the user's function arguments that it does not expect, so it may raise anything.
        with suppress(Exception):
            results.append(make(reading))
    return results


def _tag_list(tags: Iterable[str]) -> list[str]:
    """Returns the tags as a list. Raises: `TypeError` for a single string, which would become a list of letters."""
    if isinstance(tags, str):
        raise TypeError(f"tags must be a list of tags, not the single tag {tags!r}")
    return list(tags)
