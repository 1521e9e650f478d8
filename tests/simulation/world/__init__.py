"""The simulated machines and network, and the queue of events that drives them."""
