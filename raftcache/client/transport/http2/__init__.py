"""The client's own implementation of gRPC over HTTP/2, for threads and for asyncio."""
