"""Writing a run: the lease, restoring its files, and the mirror that uploads them."""
