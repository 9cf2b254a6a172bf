"""A run's status, its progress and its Events."""
