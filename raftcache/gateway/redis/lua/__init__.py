"""The process in which `interpreter` runs scripts: `child` starts it, `process` is its program. Nothing here is compiled."""
