"""Raft messages as nodes send them to each other."""

from raftcache.ids import ShardId
from raftcache.raft.messages import Heartbeat, HeartbeatReply, Message
from raftcache.transport.codec import encode_head, encode_heartbeat, encode_heartbeat_reply, encode_message


def section(*messages: tuple[ShardId, Message]) -> bytes:
    """Returns the messages encoded as one section, the payload of a RAFT frame. Production builds sections
    incrementally, in `Outbox`.
    """
    heartbeats: list[bytes] = []
    replies: list[bytes] = []
    buffers: list[bytes] = []
    count = 0
    for shard, message in messages:
        if type(message) is Heartbeat:
            heartbeats.append(encode_heartbeat(shard, message))
        elif type(message) is HeartbeatReply:
            replies.append(encode_heartbeat_reply(shard, message))
        else:
            encode_message(shard, message, buffers)
            count += 1
    head = encode_head(heartbeats=len(heartbeats), heartbeat_replies=len(replies), messages=count)
    return b"".join([head, *heartbeats, *replies, *buffers])
