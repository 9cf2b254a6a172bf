"""Renewal of the token or client certificate from a kubeconfig's credential plugin.

The Kubernetes client's own renewal runs the plugin for every request in a token's last five minutes, and never for a
certificate.
"""

from __future__ import annotations

import threading
from datetime import UTC, datetime, timedelta
from typing import Any, Final

RENEWAL_MARGIN: Final = timedelta(seconds=10)
"""The time that a request may take to arrive."""


class PluginLogin:
    """Runs the plugin again when its credentials expire, as kubectl does. Thread-safe."""

    def __init__(self, loader: Any, configuration: Any, pools: Any) -> None:
        """Take over from `loader`, if it has run a plugin whose credentials expire. `pools` is urllib3's manager."""
        self._loader, self._configuration, self._pools = loader, configuration, pools
        self._lock = threading.Lock()
        self._expires = hasattr(loader, "expiry") and "exec" in loader._user
        if self._expires:
            configuration.refresh_api_key_hook = None

    def renew(self) -> None:
        """Renew expired credentials. If the plugin fails they are kept, and the next call tries again."""
        loader, configuration = self._loader, self._configuration
        with self._lock:
            if not self._expires or datetime.now(UTC) < loader.expiry - RENEWAL_MARGIN:
                return
            loader._load_from_exec_plugin()
            if hasattr(loader, "token"):
                configuration.api_key["BearerToken"] = loader.token
            elif loader.cert_file != configuration.cert_file:
                configuration.cert_file, configuration.key_file = loader.cert_file, loader.key_file
                self._pools.connection_pool_kw.update(cert_file=loader.cert_file, key_file=loader.key_file)
                self._pools.clear()  # an open connection keeps the certificate of its handshake
