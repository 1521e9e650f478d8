---
# Three nodes on one machine, and the one call that makes them a cluster.
#
#   docker compose -f deploy/compose.yaml up --build
#
# Ports 7400, 7410 and 7420 of this machine lead to the three nodes, 7402, 7412 and 7422 to their admin pages. Nodes
# tell clients each other's names in the network of this file (n1:7400); a client outside it should stay with the node
# it dialled.
#
# There is no TLS and no access control here. The ports are published on loopback only, and the network belongs to these
# containers; do not run it like this anywhere else (docs/operating/ports.md).

x-node: &node
  image: raftcache
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  restart: unless-stopped
  stop_grace_period: 60s
  ulimits:
    nofile: 65536

x-settings: &settings
  RAFTCACHE_LISTEN__CLIENT: 0.0.0.0:7400
  RAFTCACHE_LISTEN__PEER: 0.0.0.0:7401
  RAFTCACHE_LISTEN__ADMIN: 0.0.0.0:7402
  RAFTCACHE_TLS__INSECURE: "true"

services:
  n1:
    <<: *node
    hostname: n1
    environment:
      <<: *settings
      RAFTCACHE_NODE__NAME: n1
      RAFTCACHE_LISTEN__ADVERTISE_CLIENT: n1:7400
      RAFTCACHE_LISTEN__ADVERTISE_PEER: n1:7401
      RAFTCACHE_LISTEN__ADVERTISE_ADMIN: n1:7402
    ports:
      - 127.0.0.1:7400:7400
      - 127.0.0.1:7402:7402
    volumes:
      - n1:/var/lib/raftcache

  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *settings
      RAFTCACHE_NODE__NAME: n2
      RAFTCACHE_LISTEN__ADVERTISE_CLIENT: n2:7400
      RAFTCACHE_LISTEN__ADVERTISE_PEER: n2:7401
      RAFTCACHE_LISTEN__ADVERTISE_ADMIN: n2:7402
    ports:
      - 127.0.0.1:7410:7400
      - 127.0.0.1:7412:7402
    volumes:
      - n2:/var/lib/raftcache

  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *settings
      RAFTCACHE_NODE__NAME: n3
      RAFTCACHE_LISTEN__ADVERTISE_CLIENT: n3:7400
      RAFTCACHE_LISTEN__ADVERTISE_PEER: n3:7401
      RAFTCACHE_LISTEN__ADVERTISE_ADMIN: n3:7402
    ports:
      - 127.0.0.1:7420:7400
      - 127.0.0.1:7422:7402
    volumes:
      - n3:/var/lib/raftcache

  # If the cluster exists already, `init` reports it and changes nothing.
  init:
    image: raftcache
    restart: "no"
    depends_on:
      n1:
        condition: service_healthy
      n2:
        condition: service_healthy
      n3:
        condition: service_healthy
    command:
      - init
      - --endpoint=n1:7400
      - n1:7401
      - n2:7401
      - n3:7401

volumes:
  n1:
  n2:
  n3:
