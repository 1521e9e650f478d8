"""The calls of operators, which any node answers for the whole cluster."""
