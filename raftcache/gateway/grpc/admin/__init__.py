"""The gRPC service for operators."""
