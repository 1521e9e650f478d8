"""Spreads the cluster metadata to every node, and makes the Raft groups match it.

- `reconciler`: carries out membership changes, step by step, in the shards that this node leads.
- `replicated_document`: updates a document in the catalog by compare-and-swap, and spreads it as patches.
- `change_queue`: the order in which the changes of administrators, users and nodes run.
- `document_store`: the keys under which the catalog stores such a document.
- `metadata_cache`: this node's copy of the cluster metadata, which is such a document.

A new kind of shard change needs a class in `catalog.shard_change`, a module in `catalog.changes` that decides its
steps, and a case in `Reconciler._next_step`.
"""
