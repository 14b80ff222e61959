"""One member of the log over all its epochs: membership, handover and catch-up.  No I/O."""
