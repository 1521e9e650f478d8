"""Operations on many keys of one shard."""
