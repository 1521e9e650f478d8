"""Runs programs that use Redis libraries at production sizes, against Valkey and against three real nodes, and compares
the two runs. README.md has the details.

- `__main__`: the command line, which starts the servers and reports.
- `scenarios`: the programs with their sizes, and how one is run.
- `relay`: records the errors that a server sends to a program, which its library may hide.
- `comparison`: reads a server's data, and finds the differences between two runs.
- `test_comparison`: checks that each kind of difference is found.
"""
