"""Reads what a client has sent before its connection ended, and the event loop has not delivered.

A transport stops reading at the first error, for example when it writes to a client that has hung up. The kernel may then
still hold megabytes of input, and with TLS the event loop holds some more.
"""

import os
import ssl
from collections.abc import Iterator
from contextlib import suppress

from raftcache.net.tls_alerts import AlertKeepingSslObject

READ_BYTES = 256 << 10
READS_MAX = 128
"""So many reads cover 32 MiB, the largest receive buffer that Linux has by default."""


def read_leftover(descriptor: int) -> Iterator[bytes]:
    """Yields the bytes that wait in a non-blocking socket."""
    with suppress(OSError):
        for _ in range(READS_MAX):
            data = os.read(descriptor, READ_BYTES)
            if not data:
                break
            yield data


class TlsLeftover:
    """The undelivered input of one TLS connection.

    The event loop closes the socket before it reports the end of such a connection, so only a second descriptor can
    read the rest. To save descriptors, a connection holds one only while its client sends without waiting for replies.
    """

    def __init__(self, secured: AlertKeepingSslObject) -> None:
        self._secured = secured
        self._duplicate: int | None = None

    def hold_socket(self, descriptor: int, *, descriptors_max: int) -> None:
        """Keeps the socket open until `release_socket`, unless no descriptor below `descriptors_max` is free."""
        if self._duplicate is None:
            with suppress(OSError):
                self._duplicate = os.dup(descriptor)
                if self._duplicate >= descriptors_max:
                    self.release_socket()

    def release_socket(self) -> None:
        duplicate, self._duplicate = self._duplicate, None
        if duplicate is not None:
            os.close(duplicate)

    def read(self) -> Iterator[bytes]:
        """Yields the decrypted input. The connection must have ended."""
        with suppress(ssl.SSLError):  # That is also how the input ends.
            for encrypted in () if self._duplicate is None else read_leftover(self._duplicate):
                self._secured.incoming.write(encrypted)
            while data := self._secured.read(READ_BYTES):
                yield data
