"""Authentication, authorization, connection limits and the audit log."""
