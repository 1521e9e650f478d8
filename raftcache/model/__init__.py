"""The plain types that all layers use, including the client.

- `eviction_names`: Redis' names of the eviction policies.
- `ids`: the types of ids and log positions, and the reserved names of namespaces.
- `key_range`: ranges of keys, and the end of a prefix.
- `labels`: the labels that name a node's failure domains.
"""
