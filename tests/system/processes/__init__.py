"""Tests that use real processes, signals and disks."""
