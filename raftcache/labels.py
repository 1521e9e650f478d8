"""The labels of a node, which name its failure domains. Settings and `raftcache node label` take the same values."""

import re
from typing import Final

LABELS: Final = ("zone", "rack", "host")
LABEL_RULE: Final = "1 to 253 letters, digits and . _ : / -"
"""Room for any host name."""


def is_valid_label(text: str) -> bool:
    """See `LABEL_RULE`."""
    return re.fullmatch(r"[A-Za-z0-9._:/-]{1,253}", text) is not None
