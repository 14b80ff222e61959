"""Authentication, authorization and connection limits."""
