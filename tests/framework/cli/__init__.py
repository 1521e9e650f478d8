"""Support for the tests of the command line.

- `client_only_main`: runs commands without the packages of the server.
- `command_tree`: lists all commands.
- `fake_admin`: a fake node whose admin service returns the responses that a test sets.
- `fixtures`: the fixtures that run commands.
- `in_process_admin`: lets commands call the admin service of an in-process cluster.
- `saved_keys`: lists the keys that a restore of a backup would load.
- `shell`: runs the `raftcache` command in an environment of its own.
- `terminal`: runs a program on a pseudo-terminal.
"""
