"""The `raftcache` command of a made-up next release, which sends and stores things that this release does not know.

It offers a newer peer protocol and calls a new RPC. It has one more field in the handshake, in every RPC type that is open to
one, in the cluster metadata and in the small files of a data directory. It reports a new event, finding and counter.

It replaces only interpreted code, so it also runs on the compiled build. The imports are late, because modules copy the
constants that they import.
"""

from collections.abc import Callable
from dataclasses import is_dataclass, replace
from typing import Any

from msgspec import Struct, msgpack, structs, to_builtins

from tests.framework.processes.releases import become_next_release

ADDED = "added_later"
"""The name of each new field, event, finding and counter."""


def with_added_fields(value: Any) -> Any:
    """Returns plain data that encodes as `value` does, with one more field in each class that is not `Packed`."""
    if isinstance(value, Struct):
        config = value.__struct_config__
        fields = {} if config.tag is None else {config.tag_field: config.tag}
        fields |= with_added_fields(structs.asdict(value)) | ({} if config.forbid_unknown_fields else {ADDED: 1})
        return list(fields.values()) if config.array_like else fields
    if is_dataclass(value):
        return {name: with_added_fields(getattr(value, name)) for name in value.__dataclass_fields__} | {ADDED: 1}
    if isinstance(value, dict):
        return {key: with_added_fields(item) for key, item in value.items()}
    return [with_added_fields(item) for item in value] if isinstance(value, list | tuple) else value


def _wrap(owner: object, name: str, wrapper: Callable[..., object]) -> None:
    """Replaces a function with `wrapper`, which gets the original before the arguments."""
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments: wrapper(original, *arguments))


def _extend_formats() -> None:
    from raftcache.catalog import metadata, patch
    from raftcache.shard.rpc import declaration
    from raftcache.storage.fs import mirrored
    from raftcache.transport import handshake

    handshake.PROTOCOL_VERSION_MAX += 1
    newest = handshake.PROTOCOL_VERSION_MAX
    _wrap(handshake, "encode_hello", lambda encode, hello: encode(replace(hello, version_max=newest)))
    handshake._HELLO.encode = handshake.HELLO_REPLY.encode = lambda value: msgpack.encode(with_added_fields(value))
    _wrap(declaration, "_encode", lambda encode, value: encode(with_added_fields(value)))
    _wrap(metadata._DOCUMENT, "encode", lambda encode, document: encode(with_added_fields(document)))
    _wrap(mirrored, "seal", lambda seal, document: seal(to_builtins(document, str_keys=True) | {ADDED: 1}))

    def difference(original: Any, *documents: object) -> object:
        changed, part = original(*documents)
        return changed | {ADDED: []}, part

    _wrap(patch, "_difference", difference)


def _extend_reports() -> None:
    from raftcache.telemetry.names import EVENTS, EventLevel

    EVENTS[ADDED] = (EventLevel.INFO, "The outcome of the new RPC.")
    from raftcache.node.admin.model import NODE_LOAD
    from raftcache.node.node import Node
    from raftcache.shard.rpc.declaration import Rpc

    new_rpc = Rpc(255, None, None, timeout_ms=10_000)

    def status(original: Any, node: Node) -> object:
        for peer in node.require_engine().metadata.nodes.keys() - {node.node}:
            node.env.rpc.call(peer, new_rpc, None, lambda outcome: node.env.observer.event(ADDED, reply=repr(outcome)))
        found = original(node)
        found.findings.notices[ADDED] = ADDED
        return found

    def encode_load(encode: Any, load: Any) -> object:
        figures = load.figures and load.figures | {ADDED: 1.0}
        return encode(replace(load, figures=figures, namespaces=[*load.namespaces, (0, ADDED, 1.0)]))

    _wrap(Node, "status", status)
    _wrap(NODE_LOAD.response, "encode", encode_load)


if __name__ == "__main__":
    become_next_release()
    _extend_formats()
    _extend_reports()
    from raftcache.cli import main

    main()
