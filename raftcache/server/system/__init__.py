"""The operating system as a node uses it: memory, files, certificates, systemd."""
