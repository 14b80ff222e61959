"""The read path: cached responses, linearizable reads and watches."""
