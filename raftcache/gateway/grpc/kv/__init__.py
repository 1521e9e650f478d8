"""The gRPC key-value service, `raftcache.v1.KvService`. It turns protobuf calls into requests for the shards, and their
replies into responses.

- `service`: dispatches the unary calls. Start reading here.
- `convert`: converts between protobuf messages and the state machine's operations and results.
- `convert_leases`: does the same for leases and locks.
- `fast_decode`: decodes the most frequent requests without the protobuf library.
- `fast_encode`: encodes the most frequent responses without the protobuf library.
- `batch`: runs the operations of a `Batch` call or of a pipeline.
- `put_batch`: the fast path for a batch of simple puts.
- `pipeline`: the `Pipeline` stream of batches, with its window.
- `sequencer`: keeps the operations of a batch or pipeline in order per slot.
- `response_limit`: replaces the results that do not fit into a response by errors.
- `scan`: the `Scan` method, which merges pages from all shards.
- `ranges`: the `DeleteRange` and `RandomKey` methods, and the retry policy that they share with `Scan`.
- `page_tokens`: the tokens with which clients continue `Scan` and `DeleteRange`.
- `watch`: the `Watch` stream.
- `cache`: the `Cache` stream, on which clients get copies of keys.
"""
