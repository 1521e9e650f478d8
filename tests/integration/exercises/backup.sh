# Saves a backup under load, restores it, encrypts others, and exports and imports keys.

raftcache dev --detach --shards 4
raftcache namespace create sessions --max-bytes 64MiB --evict lru
raftcache put greeting hello
raftcache put --namespace sessions ada logged-in --ttl 1h
raftcache debug bench --duration 10m --clients 2 &

raftcache backup save ./backups
raftcache backup list ./backups
raftcache backup verify ./backups
kill $!    # stops the practice load

raftcache dev stop

raftcache dev --base-port 7420 --shards 3 --detach

raftcache backup restore ./backups --endpoints 127.0.0.1:7420

raftcache get greeting | grep hello
raftcache ttl --namespace sessions ada
raftcache namespace list | grep lru
raftcache status

raftcache backup expect 24h
raftcache backup save ./nightly --keep 7

raftcache backup keygen backup.key
raftcache backup save ./encrypted first --key-file backup.key

export RAFTCACHE_BACKUP_KEY_FILE=$PWD/backup.key
raftcache backup verify ./encrypted | grep 'encrypted with the key'
raftcache backup restore ./encrypted --namespace default --into restored

raftcache backup keygen backup.key --rotate
raftcache backup save ./encrypted second
raftcache backup list ./encrypted    # shows the ID of each backup's key
raftcache backup verify ./encrypted first

raftcache export --prefix greet > keys.jsonl
raftcache import keys.jsonl --namespace sessions --yes    # confirms that this cache may evict other keys
raftcache get --namespace sessions greeting | grep hello
raftcache dev stop    # stops the practice cluster
