"""Support for the tests of the Python client.

- `cache_model`: a model of the client cache's protocol, and a search through all its schedules.
- `fastapi_app`: runs an application of the FastAPI examples under uvicorn.
- `refresh_main`: a program that forks and exits during background refreshes of `@cached`.
- `holder_main`: a program whose `@cached` function blocks until the process is killed.
- `scripted_driver`: runs the client's flows against scripted responses, without a network.
- `transport_calls`: builds single calls for a transport, and classifies their failures.
- `shared_cluster`: the size and the timeout of the real cluster that the client's tests share.
- `fork_main`: a program that uses one client across forks.
- `gevent_main`: a program that uses the client under gevent.
- `typed_program`: a program that checks the client's type annotations.
"""
