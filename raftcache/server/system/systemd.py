"""Notifies systemd, for a service of `Type=notify`, that the node is ready, alive or stopping.

The protocol is one datagram of `KEY=value` lines to the socket that NOTIFY_SOCKET names (sd_notify(3)). Without that
variable every call does nothing.
"""

import asyncio
import os
import socket
from collections.abc import Mapping

READY = "READY=1"
STOPPING = "STOPPING=1"
ALIVE = "WATCHDOG=1"


def notify(*lines: str, environ: Mapping[str, str] | None = None) -> bool:
    """Sends `lines` to systemd without blocking or raising, and returns whether that succeeded."""
    path = (os.environ if environ is None else environ).get("NOTIFY_SOCKET", "")
    if not path.startswith(("/", "@")):
        return False
    # A leading @ stands for the abstract namespace.
    address = "\0" + path[1:] if path.startswith("@") else path
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK) as channel:
            channel.sendto("\n".join(lines).encode(), address)
    except OSError:
        # systemd is absent, or its queue is full. The service goes on, and the next watchdog message follows soon.
        return False
    return True


def notify_ready() -> None:
    """Tells systemd that the service is ready, and starts the periodic watchdog messages. They come from the event
    loop, so systemd notices if it stalls.
    """

    def tell_alive(seconds: float) -> None:
        notify(ALIVE)
        asyncio.get_running_loop().call_later(seconds, tell_alive, seconds)

    notify(READY)
    if (seconds := watchdog_seconds()) is not None:
        tell_alive(seconds)


def watchdog_seconds(environ: Mapping[str, str] | None = None) -> float | None:
    """Returns the interval of watchdog messages, which is half of the unit's WatchdogSec (sd_watchdog_enabled(3)), or
    None if the watchdog is off.
    """
    environ = os.environ if environ is None else environ
    limit_us, pid = environ.get("WATCHDOG_USEC", ""), environ.get("WATCHDOG_PID", "")
    if not limit_us.isascii() or not limit_us.isdigit() or (pid and pid != str(os.getpid())):
        return None
    return int(limit_us) / 2 / 1_000_000 or None
