"""Starting, supervising and stopping worker processes, for `gala run` and for a pod with several learners."""
