"""Exact values of Kubernetes quantities. The base install has no Kubernetes client to parse them."""

from __future__ import annotations

from fractions import Fraction
from typing import Final

_SUFFIXES: Final = {
    **{f"{prefix}i": Fraction(1024) ** power for power, prefix in enumerate("KMGTPE", start=1)},
    **{prefix: Fraction(1000) ** power for power, prefix in enumerate("num kMGTPE", start=-3) if prefix != " "},
}


def parse_quantity(quantity: str) -> Fraction:
    """Return the value of a quantity that matches `gala.spec.base.QUANTITY`, such as 1/2 for `500m`."""
    for suffix, factor in _SUFFIXES.items():
        if quantity.endswith(suffix):
            return Fraction(quantity.removesuffix(suffix)) * factor
    return Fraction(quantity)
