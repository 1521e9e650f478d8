"""Declares the formats of what nodes store and send each other, and says when a new format may be used.

- `struct_format`: formats that are declared as msgspec types. The client must not import it.
- `dataclass_format`: derives such a format from the dataclasses of compiled modules.
- `feature_level`: the number that lets two releases run in one cluster.
- `text`: reads the text files that users write.
"""
