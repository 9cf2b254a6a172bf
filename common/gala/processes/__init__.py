"""Starting, supervising and stopping processes: the workers of `gala run` and of a pod, and a `child` for one call."""
