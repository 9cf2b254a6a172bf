"""What the hosts of a run share when no Kubernetes connects them.

The leader is `gala run` (`gala.local.hosts`). Every other host runs `gala join` (`gala_worker.host`).
"""
