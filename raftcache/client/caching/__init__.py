"""The `@cached` decorator, which keeps the results of functions in the cluster.

- `decorator`: `cached`, and its wrappers for threads and asyncio.
- `cached_call`: reads and stores one result, and decides which caller computes it.
- `typed_codec`: stores the results that plain JSON cannot keep, such as pydantic models.
- `heartbeat`: shows other processes that a computation is still running.
- `cache_keys`: turns a function's arguments into a cache key and tags.
- `function_identity`: tells functions of the same name apart.
- `module_names`: names modules and classes the same way in every process.
"""
