"""The operating system as a node uses it.

- `memory`: the memory limit and the free memory, with cgroups.
- `crash_report`: tells a start whether the previous process has crashed in native code.
- `garbage_collector`: tunes Python's garbage collector, and runs its full collections.
- `open_files`: the file descriptor limit, and the clients' share of it.
- `process_count`: how many node processes a host runs.
- `audit_output`: writes the audit log to files or to standard error.
- `bind`: turns a failure to listen into an error that names the setting.
- `node_secrets`: the admin token in the data directory, and the bootstrap token.
- `tls_files`: loads the TLS files that the settings name.
- `tls_reload`: loads the certificates, and reloads them when they change.
- `dev_ca`: a simple certificate authority, for `raftcache certs`.
- `systemd`: readiness and watchdog notifications.
- `interpreter`: refuses to run with assertions turned off.
"""
