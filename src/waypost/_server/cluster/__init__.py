"""Cluster bootstrap, membership changes, backups and recovery."""
