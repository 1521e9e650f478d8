"""The gRPC gateway: the server on the client port, and the services behind it. Their schema is in `proto/`.

- `server`: accepts gRPC calls and passes them to the services as bytes. It includes health and reflection.
- `kv`: the key-value service, which applications use.
- `admin`: the admin service, which the command line uses.
- `idempotency`: the metadata `idempotency-key`, which makes a write safe to repeat.
- `services`: assembles all services into one table of methods.
"""
