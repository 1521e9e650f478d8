"""A Redis client whose pipelines alternate between two databases.

databases           a write is lost, doubled, out of order, or applied to the other database
"""

import itertools

from raftcache.config.settings import RedisSection
from tests.simulation.workloads.all_shards.sequential import SequentialWorkload, Steps
from tests.simulation.world.world import World

DATABASES = (8, 9)
"""No other workload uses these."""
LETTERS = b"abcdefghijkl"
CHECKED = "pipelines over two databases"


class TwoDatabasesWorkload(SequentialWorkload):
    """Each pipeline appends `LETTERS` to a new key, each in a random database, and then reads the key in both."""

    random_stream = "Two databases"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        kind = self.random.choice(["pinned", "pinned", "sharded"])
        world.redis_settings = world.redis_settings or RedisSection(database_kind=kind)

    def start(self) -> None:
        self.run(self._send_pipelines())

    def _send_pipelines(self) -> Steps:
        for number in itertools.count():
            yield self.pause(500)
            key, commands, writes = b"order%d" % number, [], []
            for letter in LETTERS:
                database, append = self.random.choice(DATABASES), b"APPEND %b %c" % (key, letter)
                commands += [b"SELECT %d" % database, *self.random.choice([[append], [b"MULTI", append, b"EXEC"]])]
                writes.append((database, letter, len(commands) - 1))
            for database in DATABASES:
                commands += [b"SELECT %d" % database, b"GET " + key]
            replies = yield from self.redis_replies(DATABASES[0], [command + b"\r\n" for command in commands])
            if replies is not None:
                for database, value in zip(DATABASES, replies[-3::2], strict=True):
                    self._check(value, {letter: replies[at] for each, letter, at in writes if each == database})

    def _check(self, value: object, replies: dict[int, object]) -> None:
        """Checks the `value` that was read in a database against the reply for each letter that was sent there."""
        if isinstance(value, Exception):
            return
        found = list(value) if isinstance(value, bytes) else []
        is_in_order = found == [letter for letter in replies if letter in found]
        lengths = {letter: reply[0] if isinstance(reply, list) else reply for letter, reply in replies.items()}
        acknowledged = {letter: length for letter, length in lengths.items() if isinstance(length, int)}
        if not is_in_order or any(found[length - 1 : length] != [letter] for letter, length in acknowledged.items()):
            self.world.fail("databases", f"{value!r} was read after the replies {replies} to {bytes(list(replies))!r}")
        self.world.checker.count(CHECKED)
