"""Defines what a Redis command is, and runs the commands of one slot atomically.

The leader runs the commands in memory, on the keys of its own state machine. It proposes the changes of all commands
that waited for a slot as one commit, on the condition that the keys which they read are unchanged. Nothing here knows
about connections.

- `executor`: runs leader calls in batches, and runs them again after a conflict.
- `batch`: which calls commit together.
- `commit_builder`: turns their changes into a commit, in parts if it is large.
- `running_call`: the progress of one leader call through its commands.
- `lookahead`: the commands of a batch that are still to run, for speculative runs of scripts.
- `command_table`: the definition of a command, and the lookup by name.
- `syntax`: declares and parses the arguments of a command.
- `key_rights`: checks commands and the calls of scripts against a user's rights on keys and channels.
- `slot_view`: the keys of a slot, overlaid with the uncommitted writes of a batch and of one call.
- `collection_pages`: reads the pages of hashes, lists and other collections for a call.
- `leader_call`: a leader call and its result.
- `leader_codec`: their encoding.
- `limits`: the limits on the memory and work of a call.
- `pausing`: lets a command stop anywhere, and go on in a later turn.
- `pacing`: runs the long work outside leader calls in steps, so that the event loop stays responsive.
"""
