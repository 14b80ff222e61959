"""Founding a cluster, joining it, changing its members, and repairing it."""
