"""The transports, which carry a client's calls and streams to the nodes."""
