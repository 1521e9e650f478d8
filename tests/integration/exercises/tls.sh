# Switches a node from client certificates to passwords, and renews a certificate.

raftcache certs ca
raftcache certs node n1
raftcache certs client app
cat > n1.toml <<END
[node]
data_dir = "n1"
[listen]
client = "127.0.0.1:7400"
peer = "127.0.0.1:7401"
admin = "127.0.0.1:7402"
[tls]
cert = "certs/node-n1.crt"
key = "certs/node-n1.key"
ca = "certs/ca.crt"
client_auth = "required"
END
raftcache serve --config n1.toml &
export RAFTCACHE_ENDPOINTS=127.0.0.1:7400 RAFTCACHE_CA=certs/ca.crt
export RAFTCACHE_CERT=certs/client-app.crt RAFTCACHE_KEY=certs/client-app.key
raftcache init --peers 127.0.0.1:7401 --shards 1
if raftcache config check n1.toml --set auth.required=true; then false; fi      # too early

(umask 077; openssl rand -hex 16 > ada.password)
raftcache auth user add ada --role admin --password-stdin < ada.password
raftcache auth user add app --role readwrite --no-password --certificate app
raftcache auth enable --user ada --password-file ada.password
kill $(cat n1/lock); wait
raftcache serve --config n1.toml --set auth.required=true --set tls.client_auth=optional --ready-file ready &
until [ -e ready ]; do kill -0 $!; sleep 0.2; done

raftcache auth whoami | grep app
unset RAFTCACHE_CERT RAFTCACHE_KEY
raftcache put greeting hello --user ada --password-file ada.password
raftcache auth user list --token-file n1/admin.token
if raftcache get greeting; then false; fi

kill $(cat n1/lock); wait

mkdir renewal && cd renewal
raftcache certs ca
raftcache certs node n1 --host 127.0.0.1 --days 1
raftcache certs client admin
raftcache serve --data-dir ./n1 --name n1 \
    --listen-client 127.0.0.1:7400 --listen-peer 127.0.0.1:7401 --listen-admin 127.0.0.1:7402 \
    --set tls.cert=certs/node-n1.crt --set tls.key=certs/node-n1.key --set tls.ca=certs/ca.crt --set tls.client_auth=required &
export RAFTCACHE_ENDPOINTS=127.0.0.1:7400
export RAFTCACHE_CA=certs/ca.crt RAFTCACHE_CERT=certs/client-admin.crt RAFTCACHE_KEY=certs/client-admin.key
raftcache init --peers 127.0.0.1:7401 --shards 1
raftcache doctor | grep certificates

raftcache certs node n1 --host 127.0.0.1 --days 365 --force
kill -HUP $(cat n1/lock)

until raftcache events --since 10m | grep certificates_reloaded; do sleep 1; done
raftcache doctor | grep "valid until $(date -u -d '365 days' +%Y)"
