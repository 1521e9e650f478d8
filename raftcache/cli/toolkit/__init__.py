"""What all commands share: options, connections, output and exit codes."""
