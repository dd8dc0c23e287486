"""A seeded search for runs that stay stuck after their faults have ended."""
