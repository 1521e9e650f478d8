"""One target under atheris: `python -m tests.fuzz.atheris_run TARGET [arguments of libFuzzer]`."""

import sys

import atheris

with atheris.instrument_imports(
    include=[
        "raftcache.gateway.grpc.server",
        "raftcache.net.http2",
        "raftcache.redis.protocol.parser",
        "raftcache.rdb",
        "raftcache.formats.struct_format",
        "raftcache.formats.dataclass_format",
        "raftcache.statemachine.codec",
        "raftcache.transport.codec",
        "tests.fuzz.on_formats",
    ]
):
    from tests.fuzz.targets import TARGETS


def main() -> None:
    """Fuzzes the target that the first argument names. It never returns, because libFuzzer ends the process."""
    target = TARGETS[sys.argv[1]]
    # To merge corpora libFuzzer runs itself, by its first argument and a shell.
    itself = f"{sys.executable} -m tests.fuzz.atheris_run {sys.argv[1]}"
    arguments = [itself, f"-max_len={target.bytes_max}", *sys.argv[2:]]
    mutate = target.mutate
    if mutate is None:
        atheris.Setup(arguments, target.run)
    else:
        atheris.Setup(
            arguments, target.run, custom_mutator=lambda data, size, seed: mutate(data, size, seed, atheris.Mutate)
        )
    atheris.Fuzz()


if __name__ == "__main__":
    main()
