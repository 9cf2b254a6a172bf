"""A run's folder, whether `gala run`, the results pod or `gala fetch` writes it."""
