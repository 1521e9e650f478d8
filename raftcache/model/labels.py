"""The labels of a node, which name its failure domains. The settings and `raftcache node label` accept the same
values.
"""

import re
from typing import Final

LABELS: Final = ("zone", "rack", "host")
"""The names of the labels that a node may have, from the largest failure domain to the smallest."""
LABEL_RULE: Final = "1 to 253 letters, digits and . _ : / -"
"""The description of a valid label value, for error messages. The rule admits any host name."""


def is_valid_label(text: str) -> bool:
    """Returns whether `text` may be the value of a node's zone, rack or host label."""
    return re.fullmatch(r"[A-Za-z0-9._:/-]{1,253}", text) is not None
