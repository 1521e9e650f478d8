"""The process in which `interpreter` runs scripts: `child_process` starts it, `process` is its program. Nothing here is compiled."""
