"""The leader's side of a run on several hosts. `gala.hosts.protocol` defines what they exchange.

The launcher stays as it is on one machine. A learner on another host is a `RemoteWorker` of its supervisor, and the
host keeps that learner's folder up to date here. So logs, trackers, storage and the final model cover all hosts.
"""
