"""Load tests of replica groups, and of large arrays sent as parts: ``make replicas``."""
