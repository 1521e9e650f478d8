"""Summarizes the skipped tests of a run in one line, which says how to enable them."""

import re
from collections import Counter
from collections.abc import Sequence

REMEDIES = {
    r"make redis|redis-server|REDIS-CLI": "Redis 7.4 (`make redis`)",
    r"\bnpm\b": "Node.js and npm",
    r"valkey-server": "Valkey 9 (install valkey-server)",
    r"\betcd\b": "etcd (apt install etcd-server)",
    r"h2load": "h2load (apt install nghttp2-client)",
    r"debian|\b(age|curl|fish|zsh|systemd-analyze|C compiler|prometheus-redis-exporter)\b": (
        "system packages (see requirements/debian*.txt)"
    ),
    r"\broot\b|cannot mount": "root",
    r"earlier Pythons": "a newer Python",
}
"""Maps a pattern in the reason for a skip to what the test needs. The first match counts."""


def summarize_skips(reasons: Sequence[str]) -> str:
    """Returns the line, given the reason of each skipped test."""
    needs = Counter(
        next((need for pattern, need in REMEDIES.items() if re.search(pattern, each)), "") for each in reasons
    )
    others = needs.pop("", 0)
    parts = [f"{count} {'needs' if count == 1 else 'need'} {need}" for need, count in needs.most_common()]
    parts += [f"{others} cannot run in this setup"] if others else []
    return f"{len(reasons)} skipped: {', '.join(parts)}. PYTEST_ARGS=-ra lists them."
