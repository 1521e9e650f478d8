# Rehearses a node failure, a rolling restart and a restore.

raftcache dev --detach
raftcache put greeting hello

raftcache dev kill 1
raftcache get greeting
raftcache dev start 1

raftcache cluster restart --run 'raftcache dev restart {host}'

raftcache backup save ./backups
raftcache dev stop
raftcache dev --detach
raftcache backup restore ./backups
raftcache get greeting | grep hello
raftcache dev stop
