"""The shard time as the applied log entries have set it.

Each entry carries the shard time of its proposal, so all replicas have the same time at the same index, and agree on
which keys have expired. Between entries this time stands still. A reader therefore brings its own estimate of the
current time, which hides keys from that read only.
"""


class LogClock:
    """The time by which one state machine decides whether a key has expired. All times are in milliseconds."""

    def __init__(self, time_ms: int, latest_time_of_day_ms: int) -> None:
        self.time_ms = time_ms
        """The shard time as of the last applied entry."""
        self.time_of_day_ms = 0
        """The earliest Unix time at which the current entry can have been proposed."""
        self.latest_time_of_day_ms = latest_time_of_day_ms
        """An upper bound on the Unix time at the shard time `time_ms`, or 0 until an entry has carried one."""
        self.ahead_ms = 0
        """During a read, the reader's estimate of how far shard time is past `time_ms`. It is 0 during apply."""
        self.read_hid_expired_key = False
        """Whether the current read has treated a key as expired although the log's time, `time_ms`, has not reached
        its expiry. Such an expiry is not final: a new leader could bring the key back.
        """

    def advance(self, proposed_ms: int, time_of_day: tuple[int, int]) -> None:
        """Takes over the times that an entry carries: its shard time, and its earliest and latest Unix time."""
        # Shard time never goes back, even if the leader's clock is behind.
        passed_ms = max(0, proposed_ms - self.time_ms)
        self.time_ms += passed_ms
        self.time_of_day_ms, latest_ms = time_of_day
        if latest_ms or self.latest_time_of_day_ms:
            self.latest_time_of_day_ms = latest_ms or self.latest_time_of_day_ms + passed_ms

    def begin_read(self, now_ms: int) -> None:
        """Lets the next read treat all keys as expired whose expiry is at or before the shard time `now_ms`."""
        self.ahead_ms = max(0, now_ms - self.time_ms)
        self.read_hid_expired_key = False

    def has_passed(self, expiry_ms: int) -> bool:
        """Returns whether a key with this expiry, in shard time, is expired for the current read or command."""
        passed = expiry_ms <= self.time_ms + self.ahead_ms
        if passed and expiry_ms > self.time_ms:
            self.read_hid_expired_key = True
        return passed
