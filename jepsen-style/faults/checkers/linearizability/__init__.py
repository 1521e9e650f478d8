"""The search for a linearization of a history."""
