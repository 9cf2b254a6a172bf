"""Models of the pod settings in `spec.worker`."""
