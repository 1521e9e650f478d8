"""The generated protobuf code of the admin API. `v1` is its first version."""
