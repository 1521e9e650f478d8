"""What the gRPC and Redis servers both know about the client of a call: who it is, and how long it waits."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from raftcache.auth.login import Login

NO_DEADLINE = (1 << 63) - 1
"""The `deadline_ns` of a call whose client set no deadline. It is later than any clock reading."""


class Peer(Protocol):
    """The client that made a call. Each property is computed on demand, because most calls need none."""

    @property
    def address(self) -> str:
        """The client's socket address, as text. Its format depends on the server."""
        ...

    @property
    def login(self) -> Login:
        """The credentials that the client has given, for the `Authorizer`."""
        ...

    @property
    def cluster(self) -> str:
        """The id of the cluster that the call is meant for, from the client's metadata, or empty if it names none."""
        ...

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        """The call's metadata, with keys in lower case. Of a repeated key, the last value counts."""
        ...
