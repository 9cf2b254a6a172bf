"""The running statistics that normalise vector and image observations."""
