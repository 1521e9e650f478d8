# Uses the options for TTLs, fills namespaces with and without eviction, and converts and drops a namespace.

raftcache dev --detach --nodes 1 --shards 1
raftcache put page:home '<html>' --ttl 10m
raftcache ttl page:home --set 1h
raftcache incr requests:ada --max 100 --ttl 1m
raftcache put trail:ada /home --append --ttl 1d
raftcache get page:home --max-age 2s
raftcache get page:home --touch 2h
raftcache get page:home --set '<html>new'
raftcache get page:home --delete | grep new

raftcache namespace create recent --max-keys 2 --evict lru
raftcache namespace create uploads --max-bytes 100KB
python - <<'END'
import subprocess

import pytest

import raftcache

with raftcache.Client("127.0.0.1:7400", namespace="recent") as rc:
    with rc.watch(prefix="user:", kinds=["evicted"]) as evictions:
        rc.put("user:ada", b"1")
        rc.put("user:grace", b"2")
        rc.get("user:ada")
        rc.put("user:edsger", b"3")
        assert b"user:grace" == next(evictions).key

with raftcache.Client("raftcache://127.0.0.1:7400/uploads") as uploads, uploads.watch(prefix="") as watch:
    with pytest.raises(raftcache.QuotaExceeded):
        uploads.put("film", bytes(200_000))
    uploads.put("poster", bytes(2_000))
    assert b"poster" == next(watch).key
    subprocess.run(["raftcache", "namespace", "drop", "uploads", "--yes"], check=True)
    with pytest.raises(raftcache.NamespaceNotFound):
        list(watch)
END

raftcache namespace create orders --pinned
raftcache put order:7 open --namespace orders
raftcache shard locate order:7 --namespace orders
raftcache namespace convert orders --sharded
raftcache namespace drop orders.old --yes
raftcache get order:7 --namespace orders | grep open
