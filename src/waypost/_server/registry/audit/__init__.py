"""The audit log of changes and the access log of one node, and how long their files are kept."""
