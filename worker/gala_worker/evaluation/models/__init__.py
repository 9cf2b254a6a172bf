"""The choice and loading of a run's stored parameters."""
