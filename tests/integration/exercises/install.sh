# Creates a secured cluster with a bootstrap token, and then one with two nodes on each host.

raftcache certs ca
raftcache certs node h1 --host 127.0.0.1
raftcache certs node h2 --host 127.0.0.2
raftcache certs node h3 --host 127.0.0.3
(umask 077; openssl rand -hex 32 > bootstrap.token; openssl rand -hex 16 > ada.password)

start_node() {
    raftcache serve --data-dir ./$1 --name $1 --ready-file $1.ready \
        --listen-client $2:7400 --listen-peer $2:7401 --listen-admin $2:7402 \
        --set auth.required=true --set auth.bootstrap_token_file=bootstrap.token \
        --set tls.cert=certs/node-$1.crt --set tls.key=certs/node-$1.key --set tls.ca=certs/ca.crt
}
start_node h1 127.0.0.1 &
start_node h2 127.0.0.2 &
start_node h3 127.0.0.3 &
for host in h1 h2 h3; do until [ -e $host.ready ]; do kill -0 $! && sleep 0.2 || break; done; done

export RAFTCACHE_ENDPOINTS=127.0.0.1:7400,127.0.0.2:7400,127.0.0.3:7400
export RAFTCACHE_CA=certs/ca.crt
raftcache init --peers 127.0.0.1:7401,127.0.0.2:7401,127.0.0.3:7401 --timeout 60s \
    --token-file bootstrap.token --admin ada --password-stdin < ada.password

export RAFTCACHE_USER=ada RAFTCACHE_PASSWORD_FILE=ada.password
raftcache status
raftcache put greeting hello

for host in h1 h2 h3; do kill $(cat $host/lock); done; wait
unset RAFTCACHE_ENDPOINTS RAFTCACHE_CA RAFTCACHE_USER RAFTCACHE_PASSWORD_FILE

for n in 1 2 3; do
    raftcache serve --processes 2 --data-dir ./host$n --name h$n --ready-file host$n.ready \
        --listen-client 127.0.0.$n:7400 --listen-peer 127.0.0.$n:7401 --listen-admin 127.0.0.$n:7402 &
    until [ -e host$n.ready ]; do kill -0 $! && sleep 0.2 || break; done
done
export RAFTCACHE_ENDPOINTS=127.0.0.1:7400,127.0.0.2:7400,127.0.0.3:7400
raftcache init --peers 127.0.0.1:7401,127.0.0.2:7401,127.0.0.3:7401

raftcache status
raftcache shard list
curl -sS --fail --retry 10 http://127.0.0.1:7402/readyz

raftcache node drain h3 --wait
raftcache node undrain h3 --wait
