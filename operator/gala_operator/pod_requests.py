"""The operator's requests that carry a token.

It may not read a run's Secret, so it cannot check the pod's certificate. A token is valid for one pod only.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import aiohttp


async def ask_pod[T](ask: Callable[[str], Awaitable[T]], url: str, *, uses_https: bool) -> T:
    """Call `ask` with the `http://` URL, under TLS if the run `uses_https` and the pod's image speaks it."""
    if uses_https:
        try:
            return await ask(url.replace("http", "https", 1))
        except aiohttp.ClientConnectorSSLError as error:
            if "WRONG_VERSION_NUMBER" not in str(error.os_error):  # a worker image up to 0.8.0 has answered in HTTP
                raise
    return await ask(url)
