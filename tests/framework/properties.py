"""What the property tests share, which Hypothesis runs."""

from hypothesis import settings
from hypothesis import strategies as st

CHARACTERS = st.characters(exclude_categories=["Cs"])
"""All characters that UTF-8 can encode. That is also the default of `st.text`, which takes seconds to try them all."""


def scaled(examples: int) -> int:
    """Returns how many examples a test tries in the current profile, if it tries `examples` in the default one."""
    return examples * settings().max_examples // settings.get_profile("default").max_examples
