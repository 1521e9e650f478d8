"""Takes a client's commands to the leaders of their slots, in order and at most once."""
