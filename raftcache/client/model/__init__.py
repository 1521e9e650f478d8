"""The values of the client's API. Nothing here does I/O.

- `ops`: the operations on keys, as values that build a request and parse its response.
- `when`: the conditions of transactions.
- `results`: the values that methods return.
- `errors`: the errors that arise in the client and not on a node.
- `options`: the parameters of a client.
- `url`: parses `raftcache://` URLs.
- `credentials`: a user with a password, or a token.
- `codecs`: converters between Python objects and the bytes of values.
- `keys`: checks and encodes keys, values and key ranges.
- `expiry`: checks and encodes TTLs.
- `arguments`: checks numbers and lists.
"""
