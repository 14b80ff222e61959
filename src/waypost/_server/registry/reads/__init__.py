"""The read path: cached responses, linearizable reads, watches and drains."""
