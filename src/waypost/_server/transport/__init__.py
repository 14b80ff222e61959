"""Connections between nodes: the native port, frames, and the links between members."""
