"""Delays the links between servers and their syncs, by the same means for every system: the program `delay.c`."""

import contextlib
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True)
class Delays:
    """The times that are added to those of the machine. `delayed` creates one."""

    round_trip_us: int = 0
    sync_us: int = 0
    program: Path = Path()
    relays: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)

    def prefix(self) -> list[str]:
        """Returns the words that go before a server's command, to delay its syncs."""
        return [str(self.program), "sync", str(self.sync_us)] if self.sync_us else []

    def link_to(self, port: int) -> int:
        """Returns the port of 127.0.0.1 at which other servers reach `port` with the delay."""
        if not self.round_trip_us:
            return port
        with socket.create_server(("127.0.0.1", 0)) as listener:
            command = [str(self.program), "link", str(self.round_trip_us // 2), str(port)]
            relay = self.relays.enter_context(
                subprocess.Popen(command, stdin=listener.fileno(), start_new_session=True)
            )
            self.relays.callback(relay.kill)
            return int(listener.getsockname()[1])


NO_DELAYS = Delays()


@contextlib.contextmanager
def delayed(directory: Path, *, round_trip_us: int = 0, sync_us: int = 0) -> Iterator[Delays]:
    """Builds the program in `directory`, and ends all links afterwards."""
    delays = Delays(round_trip_us, sync_us, directory.resolve() / "delay")
    subprocess.run(["cc", "-O2", "-o", delays.program, Path(__file__).with_name("delay.c")], check=True)
    with delays.relays:
        yield delays
