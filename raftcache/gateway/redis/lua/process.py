"""The program of the child process, which runs Lua scripts until its standard input ends.

Its arguments are the directory that contains `lupa`, the CPU time per script in milliseconds, and the memory limit in
bytes. Lua reads and writes the messages itself (`sandbox.lua`), so no Python object ever enters it. The kernel enforces
the time limit.
"""

import importlib
import os
import resource
import signal
import sys


def main(packages: str, cpu_ms: int, memory_bytes: int) -> None:
    """Creates the Lua sandbox with `lupa` from the directory `packages`, restricts this process, and then serves
    scripts for ever.

    Each script may use `cpu_ms` of CPU time before SIGPROF kills the process. Lua may allocate `memory_bytes`.
    """
    sys.path.append(packages)
    lua = importlib.import_module("lupa.lua51").LuaRuntime(
        encoding=None, register_eval=False, register_builtins=False, max_memory=memory_bytes
    )
    directory = os.fsencode(os.path.dirname(__file__))
    seed = int.from_bytes(os.urandom(4), signed=True)
    # Error messages show the name of the chunk, which must not be a path of the server.
    with open(directory + b"/sandbox.lua", "rb") as sandbox:
        serve_one = lua.execute(sandbox.read(), directory, seed, name="=sandbox")
    # Limit the harm of a bug in Lua itself: no new file, socket or process, and no core dump.
    for limit in (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_NPROC, resource.RLIMIT_CORE):
        resource.setrlimit(limit, (0, 0))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    while True:
        signal.setitimer(signal.ITIMER_PROF, cpu_ms / 1000)
        serve_one()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
