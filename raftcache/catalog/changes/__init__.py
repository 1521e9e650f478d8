"""Pure functions that begin, advance and cancel changes of the cluster."""
