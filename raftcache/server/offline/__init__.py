"""Tools that read the data directories of stopped nodes."""
