"""The core operations, which every API and feature calls."""
