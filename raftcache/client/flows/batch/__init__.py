"""Sends the operations of batches and pipelines.

- `sender`: packs operations into requests, and retries them.
- `chains`: decides which operations may be sent together, so that they keep their order.
- `group`: runs the flows of several requests concurrently.
"""
