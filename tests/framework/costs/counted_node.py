"""A `metered_node` that also counts the function calls of each turn."""

from tests.framework.costs.metered_node import serve

serve(counts_calls=True)
