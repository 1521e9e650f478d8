"""Requests between nodes: who answers them, and how.

Each kind (`kinds`) has one `OnRequest`: in `Engine.answers`, or in the table of `Node` if a node without a cluster answers it, too.
Some answer with bytes of their own, where no bytes mean "nothing to say". The others answer with JSON: the document that was asked
for, or a refusal with everything that an error says.
"""

import json
from collections.abc import Callable
from typing import Any

from raftcache.errors import InvalidRequest, OutcomeUnknown, RaftCacheError
from raftcache.ids import NodeId
from raftcache.statemachine.model.result_codec import error_of

Respond = Callable[[bytes | RaftCacheError], None]
"""Takes the answer. Called once."""

OnRequest = Callable[[NodeId, bytes, Respond], None]
"""Answers a request of a node, at once or later. Raises, before it answers, if the payload cannot be read."""


def at_once(answer: Callable[[bytes], bytes | None]) -> OnRequest:
    """For an `answer` that depends on the payload only, and is there at once."""
    return lambda from_node, payload, respond: respond(answer(payload) or b"")


def as_document(answer: Callable[[bytes], dict[str, Any]]) -> OnRequest:
    """For an `answer` in JSON. An error that it raises becomes the refusal."""

    def on_request(from_node: NodeId, payload: bytes, respond: Respond) -> None:
        del from_node
        try:
            document = wrap(answer(payload))
        except RaftCacheError as error:
            document = wrap_error(error)
        except (ValueError, KeyError, TypeError, AttributeError) as malformed:
            document = wrap_error(InvalidRequest(f"a request between nodes cannot be read: {malformed!r}"))
        respond(document)

    return on_request


def wrap(document: dict[str, Any]) -> bytes:
    """A good answer between nodes."""
    return json.dumps({"ok": document}).encode()


INIT_UNDER_WAY = {"init": "under way"}
"""Metadata of the refusal by a node that is still making its first replicas: wait and ask again."""


def wrap_error(error: RaftCacheError) -> bytes:
    """A refusal between nodes."""
    return json.dumps({"error": [error.reason, error.message, error.definite, error.metadata]}).encode()


def unwrap(payload: bytes) -> dict[str, Any]:
    """The answer's document. Raises: the error that it carries; `OutcomeUnknown` where it is no answer at all."""
    try:
        answer: dict[str, Any] = json.loads(payload)
        if "error" not in answer:
            document: dict[str, Any] = answer["ok"]
            return document
        reason, message, definite, metadata = answer["error"]
        error = error_of(reason, message, definite=definite, metadata=metadata)
    except (ValueError, KeyError, TypeError, AttributeError) as unreadable:
        raise OutcomeUnknown(f"another node's answer cannot be read ({unreadable!r})") from unreadable
    raise error
