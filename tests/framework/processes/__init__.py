"""Real nodes in processes of their own, and the programs that run beside them."""
