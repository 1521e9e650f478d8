"""In-memory replacements for the disk, the clock, threads and LMDB."""
