"""Whole clusters in one thread, on simulated disks and an in-memory network.

- `caching_client`: a caching client of an in-process cluster, which the test steps.
- `cluster`: `InProcessCluster`, which runs production nodes under a test's control.
- `auth_cluster`: an in-process cluster whose nodes check access and serve the admin methods.
- `balanced_cluster`: such a cluster with empty nodes for the balancer to use.
- `job_cluster`: such a cluster with a spare node, for the tests of jobs.
- `slow_disk_cluster`: such a cluster for the tests of slow and full disks.
- `split_cluster`: such a cluster for the tests of splits.
- `split_model`: a model of the split protocol, which uses no nodes.
- `watch_cluster`: such a cluster for the tests of watches.
- `watch_stream`: the client end of a `Watch` stream to one of its nodes.
- `record_damage`: such a cluster with checkpointed keys, for the tests of record repair.
- `replica_state`: reads a replica's state, and takes its checkpoints.
- `restoring`: sends keys to a cluster that is being restored.
- `unconverted`: keeps the indexes of replicas in memory, for the tests of their conversion.
- `metadata`: builds cluster metadata and the status of a cluster without any nodes.
- `metadata_cluster`: runs the real balancer, jobs and patches on the cluster metadata alone.
- `model_cluster`: runs the real balancer over a numeric model of a cluster.
"""
