"""Benchmarks. Most compare Waypost with a baseline in the same run. See RESULTS.md for results."""
