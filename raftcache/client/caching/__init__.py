"""The `@cached` decorator, which keeps the results of functions in the cluster."""
