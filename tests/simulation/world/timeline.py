"""Draws a run's timeline as plain text, with one column (lane) per node and time going down. It is shown for a seed
that failed.
"""

from __future__ import annotations

from raftcache.clock import NS_PER_MS

LANE_WIDTH = 36


class Timeline:
    """Collects timestamped notes during a run, and draws the last of them with one column per node."""

    def __init__(self, nodes: int) -> None:
        self._nodes = nodes
        self._notes: list[tuple[int, int, str]] = []

    def add(self, at_ns: int, node: int, text: str) -> None:
        """Adds a note about `node`, or about the whole world if `node` is 0."""
        self._notes.append((at_ns, node, text))

    def draw(self, rows_max: int = 80) -> str:
        """Returns the timeline. Notes of one node and one millisecond share a row, and repeats are dropped."""
        rows: list[tuple[int, int, list[str]]] = []
        for at_ns, node, text in self._notes:
            at_ms = at_ns // NS_PER_MS
            if rows and rows[-1][0] == at_ms and rows[-1][1] == node:
                if rows[-1][2][-1] != text:
                    rows[-1][2].append(text)
            else:
                rows.append((at_ms, node, [text]))
        names = [f"n{number}".ljust(LANE_WIDTH) for number in range(1, self._nodes + 1)]
        lines = ["      ms  " + "".join(names).rstrip()]
        for at_ms, node, texts in rows[-rows_max:]:
            said = "; ".join(texts)
            if node == 0:
                lines.append(f"{at_ms:8}  ---- {said}")
                continue
            for place in range(0, max(1, len(said)), LANE_WIDTH - 2):
                stamp = f"{at_ms:8}" if place == 0 else " " * 8
                lines.append(f"{stamp}  {' ' * LANE_WIDTH * (node - 1)}{said[place : place + LANE_WIDTH - 2]}".rstrip())
        return "\n".join(lines)
