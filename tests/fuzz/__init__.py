"""Coverage-guided fuzzing of the code that a peer's bytes reach first: HTTP/2 with HPACK, gRPC's messages, the gRPC
server above them, the Redis parser, RDB, and the private formats.

    make fuzz MINUTES=60 ─► __main__ ─► for each target: atheris ─► Target.run(data)
    make test ────────────► test_fuzz ─► the committed corpus ────► Target.run(data)

Rules of this package:
- a target is a function of bytes that raises when something is wrong. It needs no atheris, no clock and no socket, and
  is deterministic, so another process can replay what one has found;
- every claim about the product is an assertion here, and has a canary in `test_fuzz`: a deliberate bug that the target
  must find;
- a bug that is found becomes a named test elsewhere. A corpus (in `corpora`) only keeps inputs that reach new code.

The targets:
- `on_frames`: the HTTP/2 server connection under arbitrary frames.
- `on_responses`: the HTTP/2 client connection under arbitrary frames.
- `on_peer`: the HTTP/2 server connection against the `h2` library as a valid client.
- `on_hpack`: HPACK and its Huffman code against the `hpack` library.
- `on_grpc`: gRPC's messages, request headers and statuses.
- `on_server`: the whole gRPC server with two clients, without sockets.
- `on_redis`: the Redis protocol parser, and the values and files of RDB.
- `on_formats`: every format that is declared with `raftcache.formats.struct_format`.

The tools:
- `__main__`: the command line behind `make fuzz`.
- `atheris_run`: runs one target under atheris.
- `targets`: the list of targets.
- `corpus`: loads and saves the committed inputs.
- `program`: reads an input as a sequence of choices.
- `invariants`: the checks of an HTTP/2 connection and of what it writes.
- `test_fuzz`: replays the corpora, and checks the canaries.
"""
