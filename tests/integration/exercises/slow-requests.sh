# Drains a node, finds a hot key, and makes its reads cheaper.

raftcache dev --detach --shards 6
raftcache put front-page hello

raftcache events
curl -fsS http://127.0.0.1:7402/metrics | grep -E '(fsync_duration|lag)_seconds_(sum|count)'

raftcache node drain n2 --wait

raftcache node undrain n2 --wait
raftcache status

curl -fsS http://127.0.0.1:7402/api/v1/load
raftcache shard locate front-page

raftcache get front-page --consistency stale
raftcache cluster set read-leases on

raftcache node list
raftcache events

raftcache cluster set balance off
