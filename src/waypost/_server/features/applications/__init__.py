"""Keep the records of deployed applications, and compare them with what runs."""
