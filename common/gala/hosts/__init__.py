"""The protocol, credentials and file transfer of a run on several hosts, and the rendezvous of Slurm's tasks.

The leader is `gala run` (`gala.local.hosts`). Every other host runs `gala join` (`gala_worker.host`).
"""
