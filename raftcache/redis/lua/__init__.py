"""Runs Lua scripts in a sandboxed child process for each user, which the kernel kills at the CPU limit.

- `interpreter`: queues the node's scripts, and serves their requests from the event loop.
- `speculation`: runs many scripts in one round trip to the process, on predicted replies.
- `idle_processes`: keeps processes between scripts, within a limit on their memory.
- `child_process`: starts the process, and exchanges messages with it.
- `process`: the program that the process runs, and its seccomp filter.

The process loads `sandbox.lua`, which defines what a script can access. `compiler.lua` compiles scripts so that they
avoid a memory bug of Lua, and `registration.lua` finds the functions of a library.
`resp.lua` converts replies, `errors.lua` words errors as Redis does, and `predict.lua`
predicts replies for speculative runs. `cjson.lua`, `cmsgpack.lua`, `bit.lua` and `struct.lua` are the libraries that
Redis offers to scripts, and `binary.lua` converts numbers for two of them.

The interpreter is Lua 5.1.5, as in Redis, but without Redis' patches. LuaJIT would not do, because it rejects string
escapes that Redis accepts, and lacks the table `arg`. It also orders the keys of a table differently in each process,
which would change the output of `cjson.encode`.
"""
