"""The settings of a node. Settings of the whole cluster are in the cluster metadata instead (`raftcache.catalog`).

- `settings`: every setting with its default, allowed range and description.
- `load`: reads the settings from the file, the environment and the command line.
- `validation`: the rules that involve several settings.
- `ports`: reads the settings that may differ from port to port.
- `show`: prints settings as TOML, and writes the sample file.
- `processes`: derives the settings of each node on a host that runs several.
- `quantities`: parses and formats sizes and durations.
"""
