"""Identifies the running kernel."""

from pathlib import Path


def kernel_boot_id() -> str:
    """Returns Linux's random id of the current boot, which all containers of a machine share, or "" if it is unreadable."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes().decode().strip()
    except OSError:
        return ""
