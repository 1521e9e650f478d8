"""Checks the working tree against earlier releases, by the policy in docs/how-to/operations/upgrade.md.

`releases/VERSION/` holds what `make baselines` has recorded of a release. A *baseline* describes an interface or the formats.
A *fixture* is data that the release has written.

- `baselines`: their files, and which differences are compatible.
- `formats`: the baseline of the messages between nodes and of stored types, with samples of their bytes.
- `public_api`: the baselines of the Python API, the settings and the commands.
- `json_output`: the baseline of the commands' JSON.
- `sample_data`: writes data of every kind into a cluster, and reads all of it back.
- `stored`: the fixtures: a data directory and its backups.
- `older_release`: the sources of the release from which the tests of upgrades start.
- `power`: cuts the power of real nodes.
- `next_release`: a made-up release that adds whatever a release may add without a feature level.
- `__main__`: records all of them.
"""
