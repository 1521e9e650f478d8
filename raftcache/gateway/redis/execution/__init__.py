"""Defines what a Redis command is, and runs the commands of one slot atomically at the slot's leader.

The leader reads the keys, runs the commands in memory, and proposes their changes as one commit, on the condition that
the keys are unchanged. Nothing here knows about connections.

- `executor`: runs leader calls, and runs them again after a conflict.
- `command_table`: the definition of a command, and the lookup by name.
- `slot_view`: the keys of a slot, overlaid with the commands' uncommitted writes.
- `leader_call`: the list of commands that a node sends to a leader, and its result.
- `limits`: the limits on the memory and work of a call.
- `slot_sizes`: estimates before anything is sent whether commands will fit those limits.
- `pacing`: splits long work into steps, so that the event loop stays responsive.
"""
