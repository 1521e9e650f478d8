# Adds, drains, replaces and removes nodes, heals the loss of one, and splits a shard.

raftcache serve --data-dir ./n4 --name n4 \
    --listen-client 127.0.0.1:7430 --listen-peer 127.0.0.1:7431 --listen-admin 127.0.0.1:7432 &
raftcache serve --data-dir ./n5 --name n5 \
    --listen-client 127.0.0.1:7440 --listen-peer 127.0.0.1:7441 --listen-admin 127.0.0.1:7442 &
raftcache dev --detach --shards 4
raftcache put greeting hello

raftcache node join 127.0.0.1:7431

raftcache shard replicas move 1 n1 n4 --wait
raftcache shard transfer-leader 1 --to n4

raftcache node label n4 --zone b --rack r7 --host db4

raftcache node drain db4 --wait --reason "firmware update"
raftcache node undrain db4

raftcache node replace db4 127.0.0.1:7441 --force --wait

raftcache node join 127.0.0.1:7431    # n4 returns as the fifth node
raftcache cluster set replicas 5 --wait
raftcache status                      # tolerates 2 node failures

raftcache cluster set replicas 3 --wait --yes    # confirms the lower failure tolerance

raftcache node decommission n5 --dry-run
raftcache node decommission n5 --wait

raftcache cluster set jobs.moves-max 0
raftcache node decommission n3 --job-id retire-n3
raftcache jobs list
raftcache jobs show retire-n3

raftcache jobs cancel retire-n3 --wait
raftcache jobs list --ended | grep cancelled

raftcache cluster set jobs.moves-max 8
raftcache cluster set jobs.bytes-per-second 100MiB

raftcache dev kill 2
until raftcache cluster set heal.after 3s; do sleep 1; done    # only for practice
until raftcache jobs list --ended | grep "from n2 to"; do sleep 1; done

raftcache node decommission n2 --wait

raftcache cluster set split off

raftcache shard split 1 --dry-run
raftcache shard split 1 --wait
raftcache shard list

raftcache jobs list --ended
raftcache status
raftcache get greeting
