"""A run's results in Secrets, where the operator copies them so that no pod has to serve them.

The tar of GET /archive is compressed with gzip and cut into parts. Each part is the key `KEY` of an immutable Secret,
or in format 1 of a ConfigMap's `binaryData`. `status.finalModel.archive` lists them in order.
"""

from __future__ import annotations

from typing import Final

FORMAT: Final = 2
KEY: Final = "results.tar.gz.part"
PART_BYTES: Final = 1_000_000
"""A Secret holds at most 1 MiB."""
MAX_PARTS: Final = 8
"""Few, because the whole cluster shares etcd's default 2 GiB."""
MAX_TAR_BYTES: Final = 128_000_000
"""Limit before compression."""
MAX_TOTAL_PARTS: Final = 256
"""The parts of all runs of one operator."""
