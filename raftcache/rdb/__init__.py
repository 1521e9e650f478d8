"""RDB, the format in which Redis and Valkey serialize data: in the payloads of DUMP and FUNCTION DUMP, and in files.

All input is hostile. Nothing is allocated for a count that the input states, and a string only after its size is checked.

- `stored`: converts between parts and the collections of the state machine.
- `file_writer`: writes an RDB file.
- `files`: checks an RDB file, and reads it key by key.
- `item_count`: counts the items of a value quickly, before it is read.
- `values`: reads a value of any type and version, and writes one.
- `streams`: the same for streams and their consumer groups.
- `templates`: hashes that share the names of their fields.
- `roaring`: compressed bitmaps.
- `foreign`: names and skips the types that raftcache lacks, and the data of modules.
- `packed`: listpacks and their predecessors, which hold many elements in one string.
- `hyperloglog`: the two encodings of a HyperLogLog inside its string.
- `parts`: the form in which all readers and writers exchange collections.
- `encoding`: lengths, strings, and the footer of a payload.

Imports point down this list.
"""
