"""What the commands and the data tools share. Nothing here imports either.

- `options`: options and argument parsers: the target cluster, timeouts, sizes, keys and `--yes`.
- `empty_values`: rejects the empty options and variables that an unset shell variable leaves.
- `ttl_options`: the options that set the TTL of a key.
- `integers`: parses 64-bit integer arguments.
- `target`: decides which cluster a command talks to, and with which credentials.
- `profiles`: the file in which `raftcache auth login` saves clusters and credentials.
- `new_password`: gets a new password from a prompt, standard input or a file.
- `endpoints`: chooses the default endpoints of a command.
- `connect`: opens a client for the commands on keys, and completes keys in a shell.
- `admin_client`: a client of the admin service that fails over between nodes.
- `temporary_namespace`: creates the namespace that a restore or an import fills.
- `losses`: says how much data or failure tolerance a change would cost.
- `signals`: lets Ctrl-C and SIGTERM end a command cleanly.
- `output`: tables, JSON, timestamps and the escaping of bytes.
- `progress`: threads, rate limit and progress bar of a long transfer.
- `reporter`: the notes, questions and progress that a command passes to a backup or a restore.
- `exits`: the exit codes, and the error that carries one.
- `failures`: maps raftcache's errors to exit codes and hints.
- `dev_state`: the state files of development clusters.
- `pids`: identifies and signals processes safely although pids are reused.
"""
