"""Checks that the protocol breaks no client of a release: `python proto/breaking.py BASELINE...`.

buf can switch a rule off only for a whole file, which would hide every later removal from it. So this program takes
what was removed on purpose out of a copy of each baseline, and lets buf compare the rest under all rules.
"""

import subprocess
import sys
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet

REMOVED = {
    # Only the `raftcache` command of release 0.5 made this call.
    "raftcache.admin.v1.AdminService.RestoreKeys",
    "raftcache.admin.v1.RestoreKeysRequest",
    "raftcache.admin.v1.RestoreKeysResponse",
    "raftcache.admin.v1.SavedKey",
}
"""The full names of the RPCs and messages that were removed on purpose."""


def without_removed(baseline: bytes) -> bytes:
    """Returns the serialized descriptors `baseline` without those of `REMOVED`."""
    descriptors = FileDescriptorSet.FromString(baseline)
    for file in descriptors.file:
        scopes = [(f"{file.package}.{service.name}", service.method) for service in file.service]
        for scope, members in [*scopes, (file.package, file.message_type)]:
            for member in [each for each in members if f"{scope}.{each.name}" in REMOVED]:
                members.remove(member)
                file.ClearField("source_code_info")  # It refers to the members by their positions.
    return descriptors.SerializeToString()


def main(baselines: list[str]) -> int:
    """Compares the protocol with each baseline, and returns the exit code."""
    command = [Path(sys.executable).with_name("buf"), "breaking", Path(__file__).parent, "--against", "-#format=binpb"]
    runs = [subprocess.run(command, input=without_removed(Path(each).read_bytes()), check=False) for each in baselines]
    return int(any(run.returncode for run in runs))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
