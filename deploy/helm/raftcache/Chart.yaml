---
apiVersion: v2
name: raftcache
description: A Raft-replicated, strongly consistent, sharded key-value cache that also speaks the Redis protocol
type: application
version: 0.7.0-dev0
appVersion: 0.7.0.dev0
kubeVersion: ">=1.27.0-0"
keywords: [cache, key-value, raft, redis]
