# Loses the quorum twice: first the nodes return, and then the data is recovered from one disk.

raftcache dev --detach --shards 3 --data-dir ./old
raftcache put greeting hello
raftcache dev kill 2 3

raftcache node list
raftcache dev start    # on real hosts: systemctl start raftcache
raftcache status

raftcache dev stop
rm -r ./old/n2 ./old/n3

raftcache debug recover ./old/n1/data --dry-run

raftcache debug recover ./old/n1/data --to ./rescued --yes

raftcache dev --base-port 7420 --detach
raftcache backup restore ./rescued --endpoints 127.0.0.1:7420

raftcache status
raftcache get greeting | grep hello
