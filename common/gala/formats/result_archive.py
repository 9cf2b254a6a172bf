"""A run's results in ConfigMaps, where the operator copies them so that no pod has to serve them.

Format 1 is the tar of GET /archive, compressed with gzip and cut into parts. Each part is the key `KEY` in the
`binaryData` of an immutable ConfigMap. `status.finalModel.archive` lists the ConfigMaps in order.
"""

from __future__ import annotations

from typing import Final

FORMAT: Final = 1
KEY: Final = "results.tar.gz.part"
PART_BYTES: Final = 1_000_000
"""A ConfigMap holds at most 1 MiB."""
MAX_PARTS: Final = 8
"""Few, because the whole cluster shares etcd's default 2 GiB."""
MAX_TAR_BYTES: Final = 128_000_000
"""Limit before compression."""
