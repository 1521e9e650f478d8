"""The program of the child process, which runs Lua scripts until its standard input closes.

Its arguments are the directory that contains `lupa`, the CPU time per script in milliseconds, the memory limit in
bytes, and the file descriptor for its messages. Lua reads and writes the messages itself (`sandbox.lua`), and no Python
object is within a script's reach. The kernel enforces the time limit.

A script that exploits a bug in Lua controls this process. A seccomp filter leaves it nothing but its own memory and its
pipes. This file imports only the standard library.
"""

import ctypes
import errno
import importlib
import os
import resource
import signal
import struct
import sys

ARCHITECTURES = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
"""The kernel's AUDIT_ARCH number of each CPU architecture for which there is a seccomp filter."""
ALLOWED_CALLS = {
    "read": {"x86_64": 0, "aarch64": 63},
    "write": {"x86_64": 1, "aarch64": 64},
    "readv": {"x86_64": 19, "aarch64": 65},
    "writev": {"x86_64": 20, "aarch64": 66},
    "setitimer": {"x86_64": 38, "aarch64": 103},
    "brk": {"x86_64": 12, "aarch64": 214},
    "mmap": {"x86_64": 9, "aarch64": 222},
    "mremap": {"x86_64": 25, "aarch64": 216},
    "munmap": {"x86_64": 11, "aarch64": 215},
    "futex": {"x86_64": 202, "aarch64": 98},
    "clock_gettime": {"x86_64": 228, "aarch64": 113},
    "rt_sigreturn": {"x86_64": 15, "aarch64": 139},
    "exit_group": {"x86_64": 231, "aarch64": 94},
}
"""The numbers of the system calls that the process may make. Any other fails with EPERM instead of killing the process,
because C libraries try calls that they can do without.
"""
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2
SECCOMP_RET_ALLOW, SECCOMP_RET_ERRNO = 0x7FFF0000, 0x00050000
BPF_LOAD, BPF_JUMP_IF_EQUAL, BPF_RETURN = 0x20, 0x15, 0x06
CALL_OFFSET, ARCHITECTURE_OFFSET = 0, 4


def main(packages: str, cpu_ms: int, memory_bytes: int, output: int) -> None:
    """Creates the Lua sandbox, restricts this process, and serves scripts for ever. SIGPROF enforces `cpu_ms`."""
    sys.path.append(packages)
    lua = importlib.import_module("lupa.lua51").LuaRuntime(
        encoding=None, register_eval=False, register_builtins=False, max_memory=memory_bytes
    )
    directory = os.fsencode(os.path.dirname(__file__))
    seed = int.from_bytes(os.urandom(4), signed=True)
    # Error messages show the name of the chunk, which must not be a path of the server.
    with open(directory + b"/sandbox.lua", "rb") as sandbox:
        serve_one = lua.execute(sandbox.read(), directory, seed, memory_bytes, extend_cpu_limit, name="=sandbox")
    # Standard output is /dev/null until now, so that nothing that prints at the start reaches the node.
    lua.execute("io.flush()")
    os.dup2(1, 2)  # An exploit must not write to the node's log.
    os.dup2(output, 1)
    # These limits hold even without seccomp: no new file, socket or process, and no core dump.
    for limit in (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_NPROC, resource.RLIMIT_CORE):
        resource.setrlimit(limit, (0, 0))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    if not seccomp_problem():
        confine()
    while True:
        signal.setitimer(signal.ITIMER_PROF, cpu_ms / 1000)
        serve_one()


def extend_cpu_limit(seconds: float) -> None:
    """Gives the running script more CPU time."""
    left, _ = signal.setitimer(signal.ITIMER_PROF, seconds)
    signal.setitimer(signal.ITIMER_PROF, left + seconds)


def seccomp_problem() -> str:
    """Returns why this machine cannot run a seccomp filter, or "" if it can. It installs no filter."""
    system, bits = os.uname(), 8 * struct.calcsize("P")
    if system.sysname != "Linux" or system.machine not in ARCHITECTURES or bits != 64:
        return f"there is no seccomp filter for {bits}-bit {system.sysname} on {system.machine}"
    # A kernel that takes filters gets as far as reading this one, at address 0.
    error = _prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, 0)
    return "" if error == errno.EFAULT else f"the kernel refuses seccomp filters ({os.strerror(error)})"


def confine() -> None:
    """Restricts the calling thread to `ALLOWED_CALLS` for good. Raises: `OSError`."""
    machine = os.uname().machine
    allow, deny = (BPF_RETURN, 0, 0, SECCOMP_RET_ALLOW), (BPF_RETURN, 0, 0, SECCOMP_RET_ERRNO | errno.EPERM)
    # An instruction has a code, the instructions to skip if true and if false, and an operand. The architecture is
    # checked first, because the 32-bit calls of the same kernel have other numbers.
    program = [(BPF_LOAD, 0, 0, ARCHITECTURE_OFFSET), (BPF_JUMP_IF_EQUAL, 1, 0, ARCHITECTURES[machine]), deny]
    program.append((BPF_LOAD, 0, 0, CALL_OFFSET))
    for numbers in ALLOWED_CALLS.values():
        program += [(BPF_JUMP_IF_EQUAL, 0, 1, numbers[machine]), allow]
    program.append(deny)
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    header = ctypes.create_string_buffer(struct.pack("HP", len(program), ctypes.addressof(code)))
    if error := _prctl(PR_SET_NO_NEW_PRIVS, 1, 0) or _prctl(
        PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(header)
    ):
        raise OSError(error, os.strerror(error))


def _prctl(*arguments: int) -> int:
    """Calls prctl(2) with an option and two arguments, and returns its error number, or 0."""
    failed = ctypes.CDLL(None, use_errno=True).prctl(*map(ctypes.c_ulong, (*arguments, 0, 0)))
    return ctypes.get_errno() if failed else 0


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
