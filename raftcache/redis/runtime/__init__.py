"""Defines what a Redis command is, and what it works with while it runs.

The definition of a command:
- `command_table`: `RedisCommand`, and the lookup by name.
- `syntax`: declares and parses the arguments of a command.
- `key_rights`: checks commands and the calls of scripts against a user's rights on keys and channels.

A running command:
- `leader_call`: the commands that a client's node sends to a leader, and their result.
- `leader_codec`: their encoding.
- `slot_view`: the keys of a slot as a command sees them. Start here.
- `batch_view`: the state that the calls of a batch share.
- `read_write_set`: what a call or a batch has read and changed, and the state of one key.
- `collection_pages`: reads the pages of hashes, lists and other collections for a call.
- `lookahead`: the commands of a batch that are still to run, for speculative runs of scripts.
- `limits`: the limits on the memory and work of a call.
- `env`: the node, its settings and its event loop.
- `pacing`: runs long work in steps, so that the event loop stays responsive.
- `pausing`: lets a command stop anywhere, and continue in a later turn.
"""
