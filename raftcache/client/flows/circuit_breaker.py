"""The circuit breaker of `@cached`: once a call has timed out, the following calls do not wait for the cluster.

There is one circuit for each shard and one for the whole cluster. A call needs those of its shards and that of the cluster. An open
circuit refuses calls for a while. Then it lets one call through as a probe, with a short timeout, and closes if that succeeds.

A shard's first timeout opens both its own circuit and the cluster's, because nobody knows yet how much is down. The cluster's circuit
lets a probe through sooner, so a call to a healthy shard closes it, and one lost shard does not disable the whole cache.
"""

from collections.abc import Collection
from typing import Final

from raftcache.client.model.errors import DeadlineExceeded
from raftcache.clock import NS_PER_SECOND, Clock

CLUSTER_OPEN_SECONDS: Final = 2.0
"""The time between two probes while the circuit of the whole cluster is open. An election takes about as long."""
SHARD_OPEN_SECONDS: Final = 3.0
"""The time between two probes of a shard, and so how long calls may still be refused after it has recovered."""
PROBE_SECONDS: Final = 1.0
"""The timeout of a probe, which is enough for a new TLS connection to another continent."""

_CLUSTER: Final = None
"""Stands for the whole cluster in the circuit breaker's dict, whose other keys are shard ids."""


class CircuitOpen(DeadlineExceeded):
    """A request of `@cached` was not sent, because an earlier request has just timed out."""


class CircuitBreaker:
    """One client's circuits. Threads share them without a lock: a race causes one probe more or less."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._probe_at_ns: dict[int | None, int] = {}
        """The open circuits, by shard, each with the monotonic time of its next probe."""

    def admit(self, shards: Collection[int]) -> None:
        """Checks that a call to `shards` may begin. If a probe is due, this call becomes the probe.

        Raises: `CircuitOpen` if the circuit of the cluster or of one of `shards` is open, and no probe is due.
        """
        probe_at_ns = self._probe_at_ns.copy()
        circuits = [circuit for circuit in (_CLUSTER, *shards) if circuit in probe_at_ns]
        if any(self._clock.monotonic_ns() < probe_at_ns[circuit] for circuit in circuits):
            raise CircuitOpen("the circuit breaker is open, because a recent request to the cluster timed out")
        for circuit in circuits:
            self._open(circuit)

    def timeout(self, shards: Collection[int], usual: float) -> float:
        """Returns the timeout in seconds of a request to these shards: `usual`, or a short one for a probe."""
        is_open = any(circuit in self._probe_at_ns for circuit in (_CLUSTER, *shards))
        return min(usual, PROBE_SECONDS) if is_open else usual

    def on_response(self, shards: Collection[int]) -> None:
        """Closes the circuits of these shards and that of the cluster."""
        for circuit in (_CLUSTER, *shards):
            self._probe_at_ns.pop(circuit, None)

    def on_timeout(self, shards: Collection[int]) -> None:
        """Opens the circuits of `shards`, and that of the cluster unless all of theirs were open already."""
        if _CLUSTER in self._probe_at_ns or any(shard not in self._probe_at_ns for shard in shards):
            self._open(_CLUSTER)
        for shard in shards:
            self._open(shard)

    def _open(self, circuit: int | None) -> None:
        """Opens the circuit of a shard, or of the cluster (None), and sets the time of its next probe."""
        seconds = CLUSTER_OPEN_SECONDS if circuit is _CLUSTER else SHARD_OPEN_SECONDS
        self._probe_at_ns[circuit] = self._clock.monotonic_ns() + int(seconds * NS_PER_SECOND)
