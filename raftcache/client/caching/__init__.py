"""The `@cached` decorator, which keeps the results of functions in the cluster.

- `decorator`: `cached`, and its wrappers for threads and asyncio.
- `cached_call`: reads and stores one result, and decides which caller computes it.
- `heartbeat`: shows other processes that a computation is still running.

These modules make the keys:

- `key_maker`: applies the `key` and `tags` parameters to a call.
- `argument_binding`: finds out which parameters receive a call's arguments.
- `cache_keys`: turns arguments into the text of keys and tags.
- `equal_values`: decides which arguments are invalidated together.
- `function_identity`: tells functions of the same name apart.
- `module_names`: names modules and classes the same way in every process.

These modules encode the results:

- `result_codec`: combines a function's codec and return annotation.
- `return_annotation`: finds the classes in an annotation, and hashes it.
- `typed_codec`: the default codec, which restores a result with its types.
- `state_converters`: converts each supported class to simpler values, and back.
- `copy_check`: checks that a decoded result has the value and types of the original.
- `object_state`: reads and restores the attributes of an object.
"""
