"""A simulated Redis client with a client-side cache, which relies on CLIENT TRACKING."""

import hiredis

from tests.framework.gateway.redis_servers import Wire, Words


class CachingWire:
    """Switches tracking on for a RESP3 connection, and separates its invalidations from its replies."""

    def __init__(self, wire: Wire, options: str = "") -> None:
        self.wire = wire
        self.copies: dict[bytes, object] = {}
        """The replies to `fetch` that no later message has invalidated, by key."""
        self.invalidated: list[bytes | None] = []
        """The keys of the invalidations that `take` has not returned yet. None stands for a null invalidation."""
        self.invalidated_before_reply: list[bytes | None] = []
        """What `invalidated` held when the last of `replies` arrived."""
        self.replies: list[object] = []
        """The replies to commands other than `fetch` that `call` has not returned."""
        self._fetching: list[bytes] = []
        self._reader = hiredis.Reader(replyError=str)
        wire.call("HELLO 3")
        wire.write = self._on_data
        assert b"OK" == self.call(f"CLIENT TRACKING ON {options}")

    def _on_data(self, data: bytes) -> None:
        self._reader.feed(data)
        while (message := self._reader.gets()) is not False:
            if isinstance(message, hiredis.PushNotification) and message[0] == b"invalidate":
                self.invalidated += message[1] or [None]
                for key in message[1] or list(self.copies):
                    self.copies.pop(key, None)
            elif not self._fetching:
                self.replies.append(message)
                self.invalidated_before_reply = list(self.invalidated)
            elif (key := self._fetching.pop(0)) and not isinstance(message, str):
                self.copies[key] = message

    def fetch(self, key: bytes) -> None:
        """Sends a GET of `key`, whose reply will be cached in `copies`."""
        self._fetching.append(key)
        self.wire.send([b"GET", key])

    def call(self, *commands: Words) -> object:
        """Sends the commands one after the other, and returns the last reply."""
        for command in commands:
            self.wire.send(command)
            self.wire.servers.until(lambda: bool(self.replies))
            reply = self.replies.pop(0)
        return reply

    def take(self, ticks: int = 2) -> list[bytes | None]:
        """Lets some ticks pass, and then empties and returns `invalidated`."""
        for _ in range(ticks):
            self.wire.servers.tick()
        taken, self.invalidated = self.invalidated, []
        return taken
