"""RDB, the format in which Redis and Valkey serialize data: in the payloads of DUMP and FUNCTION DUMP, and in files.

All input is hostile. Nothing is allocated for a count that the input states, and a string only after its size is checked.

- `encoding`: lengths, strings, and the footer of a payload.
"""
