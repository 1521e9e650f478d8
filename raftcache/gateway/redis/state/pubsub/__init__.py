"""Pub/sub and keyspace events, which bypass the Raft log.

- `subscriptions`: the subscriptions of this node's clients, and the publishing and delivery of messages.
- `subscriber_nodes`: leases that tell which nodes may have subscribers.
- `missed_messages`: reports that make such a node disconnect the subscribers who have missed a message.
- `send_window`: the users' shares of the requests to one such node.
- `delivery_queue`: the messages of one user that wait for delivery.
- `notifications`: keyspace events.
"""
