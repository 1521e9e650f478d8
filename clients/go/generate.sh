#!/bin/sh
# Generates the messages in v1/ from the .proto files. It needs `make setup` and Debian 12's package protoc-gen-go (1.28).
# Code from that generator works with every later protobuf library, and code from a later one does not build on Debian 12.
set -eu

cd "$(dirname "$0")/../.."
.venv/bin/buf generate proto --path proto/raftcache/v1 --template \
    '{"version": "v2", "plugins": [{"local": "protoc-gen-go", "out": "clients/go", "opt": "module=raftcache"}]}'
