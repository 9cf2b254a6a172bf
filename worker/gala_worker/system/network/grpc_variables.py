"""The environment variables that gRPC reads when it is imported or started."""

from __future__ import annotations

import os


def set_defaults() -> None:
    """Set those that the user has not set. Call it before gRPC is imported."""
    # gRPC's fork support aborts simulator subprocesses that start while the learners gossip.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # By default gRPC logs every failed TLS handshake, so unauthenticated clients could fill the log.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    # gRPC's c-ares resolver tries every search domain for the address family that the cluster lacks. Without an
    # upstream name server that takes seconds, long enough for a restarted learner to time out on its peers.
    os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
