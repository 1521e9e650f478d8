"""The values and byte layouts of the state machine."""
