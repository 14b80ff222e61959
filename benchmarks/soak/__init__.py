"""A long run with ever new names, which checks that memory use stays flat."""
