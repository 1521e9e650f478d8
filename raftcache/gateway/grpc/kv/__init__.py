"""The gRPC key-value service: turns protobuf calls into requests for the shards, and their results into responses."""
