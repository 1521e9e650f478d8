"""The gRPC gateway: the server, and the key-value and admin services behind it."""
