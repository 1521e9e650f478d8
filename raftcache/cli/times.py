"""Moments and ages as commands show them. Always UTC, like the nodes' logs."""

from datetime import UTC, datetime


def timestamp(time_ms: int) -> str:
    """RFC 3339: `2026-01-31T09:30:00.250Z`."""
    return datetime.fromtimestamp(time_ms / 1000, tz=UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def age(passed_ms: int) -> str:
    """Roughly: `90s`, `12m`, `3d`."""
    seconds = max(0, passed_ms) // 1000
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length}{unit}"
    return f"{seconds}s"
