"""Authorization by an allow list."""
