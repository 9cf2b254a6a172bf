"""Keeps the other users of a machine from a page on loopback: its address has a token, which a cookie then holds."""

from __future__ import annotations

import hmac
import re
import secrets
from typing import Final
from urllib.parse import parse_qs

REFUSAL: Final = "this page needs its token: open the address that the command has printed, then this one again"


class PageToken:
    """The token of one server."""

    def __init__(self) -> None:
        self.value = secrets.token_hex(24)
        self._single_use: dict[str, bool] = {}

    def issue_single_use(self) -> str:
        """Return a token for one request, to give to a browser: other users can read a program's arguments."""
        self._single_use[token := secrets.token_hex(24)] = True
        return token

    def admit(self, query: str, host: str, cookies: str) -> str | None:
        """Return the response's `Set-Cookie`; None if the request has no token. The last two are its headers."""
        name = f"gala-token-{''.join(re.findall(r':([0-9]+)$', host))}"  # all ports of a host share their cookies
        offered = [*parse_qs(query).get("token", ()), *re.findall(rf"\b{name}=(\w+)", cookies)]
        for token in filter(str.isascii, offered):
            if hmac.compare_digest(token, self.value) or self._single_use.pop(token, False):
                return f"{name}={self.value}; Path=/; HttpOnly; SameSite=Lax"
        return None
