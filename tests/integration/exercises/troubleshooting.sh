# The diagnostic commands, while a node is down and after it has returned.

raftcache dev --detach --shards 3
raftcache dev kill n3

raftcache status | grep -A 4 problems:

raftcache cluster top -n 1

raftcache events --since 10m --level warning
raftcache events --shard 1 --event leader_elected
raftcache events --node n3 --exclude loop_stalled
raftcache events --search flush

raftcache events --event namespace_flushed --event namespace_dropped --event namespace_replaced

raftcache dev restart n3
raftcache doctor

raftcache debug bundle outage.zip
python -m zipfile --list outage.zip
