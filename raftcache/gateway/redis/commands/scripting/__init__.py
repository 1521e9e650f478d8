"""The commands that run Lua code: scripts, and the functions of libraries.

- `scripts`: EVAL, EVALSHA, FCALL and the script cache.
- `functions`: FUNCTION, which manages the libraries.
- `running`: SCRIPT KILL and FUNCTION KILL.
- `bridge`: runs the commands that a script calls.
- `sources`: finds the code and the flags of a script or function.
"""
