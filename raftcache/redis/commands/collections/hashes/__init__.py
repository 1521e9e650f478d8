"""The Redis commands on hashes, which map fields to values. They open a hash with `SlotView.hash`.

- `fields`: HSET, HGET, HGETALL and their relatives.
- `ttls`: HEXPIRE, HTTL, HGETEX, HSETEX and the other commands that name their fields after the word FIELDS.
"""
