"""The commands that run Lua code: scripts, and the functions of libraries.

- `scripts`: EVAL, EVALSHA, FCALL and the script cache.
- `functions`: FUNCTION, which manages the libraries.
- `running`: SCRIPT KILL and FUNCTION KILL.
"""
