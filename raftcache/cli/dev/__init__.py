"""The command that runs a development cluster on this machine."""
