"""Networking that the client, the gateways and the peer transport share: addresses, dialing, TLS and HTTP/2."""
