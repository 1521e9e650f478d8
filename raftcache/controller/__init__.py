"""The background work that the node which leads the catalog does for the whole cluster."""
