# Restores a flushed namespace, and then a single deleted key.

raftcache dev --detach
raftcache put cart tea
raftcache backup save ./backups
sleep 1
raftcache del --all --yes
raftcache put visitor ada

raftcache events --event namespace_flushed --event namespace_dropped

raftcache backup list ./backups

raftcache backup restore ./backups --namespace default --before 1s --yes
raftcache get cart | grep tea

replaced=$(raftcache namespace list | grep -o 'default\.replaced-[0-9a-f]*')
raftcache export --namespace "$replaced" | raftcache import - --namespace default
raftcache namespace drop "$replaced" --yes
raftcache get visitor | grep ada

raftcache del cart    # the mistake
raftcache backup restore ./backups --namespace default --into saved
raftcache export --namespace saved --prefix cart | raftcache import - --namespace default
raftcache namespace drop saved --yes
raftcache get cart | grep tea
raftcache dev stop    # stops the practice cluster
