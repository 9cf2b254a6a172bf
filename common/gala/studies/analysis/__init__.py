"""Statistics and gossip analysis behind the figures of a report."""
