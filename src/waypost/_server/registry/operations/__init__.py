"""The basic operations, which every API and feature calls."""
