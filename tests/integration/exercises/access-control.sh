# Restricts a user to a prefix, resets a lost administrator password, and finds a change in the audit log.

raftcache dev --detach --nodes 1 --shards 1 --data-dir demo
umask 077
raftcache auth user add ada --role admin --generate-password > ada.password
raftcache auth role create shop --read --write --namespace default --prefix shop:
raftcache auth user add web --role shop --generate-password > web.password
export RAFTCACHE_USER=ada RAFTCACHE_PASSWORD_FILE=ada.password
raftcache auth enable
raftcache auth status | grep current

raftcache put shop:cart 3 --user web --password-file web.password
raftcache get payroll --user web --password-file web.password && exit 1 || test $? = 8
raftcache auth token create web > web.token
raftcache get shop:cart --token-file web.token

raftcache auth user password ada --generate-password --endpoint 127.0.0.1:7400 --token-file demo/n1/data/admin.token > ada.password
raftcache auth whoami
raftcache events --event access_changed
grep admin.EnableAuth demo/n1/data/audit-changes.log
