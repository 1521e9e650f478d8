"""Leads Redis clients away from a node that fails. Every node serves every key, so this never decides about data.

Imports point down this list:
- `commands`: the commands of the Sentinel port, and the event `+switch-master`.
- `master`: chooses the node that all Sentinel ports name as the master.
- `cut_off`: closes the connections of a node that has lost the others.
"""
