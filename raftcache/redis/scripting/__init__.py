"""Runs scripts and functions at a replica. The gateway's `commands` has the commands that manage them.

- `runner`: runs an EVAL or FCALL, speculatively if it can.
- `bridge`: runs the commands that a script calls.
- `sources`: finds the code and the flags of a script or function.
- `script_cache`: the sources of each user's scripts, by their SHA-1.
"""
