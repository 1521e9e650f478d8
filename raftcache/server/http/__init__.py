"""The web console at the admin address: one page, and the JSON that it is made of. Read only.

site        paths, headers, and how often the cluster is asked
access      who gets an answer, and who sees the names of keys
documents   cluster, changes and events as JSON
load        what each node measures, and the sum of all nodes
"""
