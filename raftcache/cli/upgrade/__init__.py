"""The commands for a rolling restart or upgrade."""
