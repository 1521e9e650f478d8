# Reads the documents behind the web console.

raftcache dev --detach --shards 3
curl -fsS http://127.0.0.1:7402/api/v1/cluster
curl -fsS http://127.0.0.1:7402/api/v1/load
raftcache dev stop
