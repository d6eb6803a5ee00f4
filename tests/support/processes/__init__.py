"""Real programs and processes under a test's control."""
