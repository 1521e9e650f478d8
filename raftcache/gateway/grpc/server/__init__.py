"""The gRPC server: it accepts calls, passes them to the services as bytes, and sends their responses.

There are two implementations of one interface (`handlers`). The setting `grpc.server` chooses between them. The default
is the project's own, on `raftcache.net.http2`, because grpcio costs 30 to 40 times as much CPU time per call.

- `handlers`: the interface between a server and the services.
- `http2_server`: the default server, which batches the work of all connections per event-loop iteration.
- `http2_connection`: one client connection of that server, with its flow control, timeouts and shutdown.
- `http2_calls`: the unary and streaming calls on such a connection.
- `http2_socket`: the state of a connection and of the server that those calls use.
- `grpcio_server`: the alternative server on grpcio, which the tests also use as a reference.
- `sign_in`: finds the credentials of a call, and refuses clients that are not signed in.
- `call_queue`: the queue that passes unary calls to the services within a time budget.
- `parsing`: parses protobuf requests in bounded time and memory.
- `status`: converts errors to gRPC statuses.
- `health`: the standard gRPC health service.
- `reflection`: the standard gRPC reflection service.
"""
