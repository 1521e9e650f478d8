"""The load generators.

- `loader`: our own generator, which keeps a fixed number of gRPC requests outstanding. Each has a deadline of its own.
- `http2`: the minimal HTTP/2 client that it uses.
- `messages`: gRPC framing, and hand-written protobuf messages for etcd.
- `h2load`: runs the h2load tool, and parses its output.
- `valkey_benchmark`: runs the valkey-benchmark tool, and parses its output.
- `job_program`: a worker or a producer of Celery or RQ. `job_program.mjs` is that of BullMQ.
"""
