"""The file system layer under all storage. The simulator replaces it to inject crashes and damage.

- `disk`: the `Disk` interface, its real implementation, and helpers for durable writes.
- `read_only_disk`: a `Disk` that refuses writes, for offline tools.
- `small_files`: remembers the content of small files, so that the scrub can repair them.
- `mirrored`: JSON files with a checksum and a second copy.
- `file_header`: checks the format version and the owner in a file's header.
- `prefetch`: loads the pages that are not cached, and wakes the work that waits for them.
- `page_cache`: the system calls for that.
- `background`: runs slow disk work in a thread, and its callback on the event loop.
- `child_process`: runs a long computation on a file in a child process.
"""
