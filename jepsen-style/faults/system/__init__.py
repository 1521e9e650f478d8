"""The system under test: node processes, their disks and the links between them."""
