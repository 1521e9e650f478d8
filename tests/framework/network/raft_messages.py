"""Raft messages as nodes send them to each other."""

from raftcache.model.ids import ShardId
from raftcache.raft.messages import AppendEntries, Heartbeat, HeartbeatReply, Message
from raftcache.transport.codec import (
    encode_append,
    encode_head,
    encode_message,
)


def section(*messages: tuple[ShardId, Message]) -> bytes:
    """Returns the messages encoded as one section, the payload of a RAFT frame. Production builds sections
    incrementally, in `Outbox`.
    """
    buffers = [encode_head(len(messages))]
    for shard, message in sorted(messages, key=lambda pair: {Heartbeat: 0, HeartbeatReply: 1}.get(type(pair[1]), 2)):
        buffers += encode_append(shard, message) if type(message) is AppendEntries else [encode_message(shard, message)]
    return b"".join(buffers)
