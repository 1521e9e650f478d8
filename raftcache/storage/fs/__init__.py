"""The file system as the storage uses it."""
