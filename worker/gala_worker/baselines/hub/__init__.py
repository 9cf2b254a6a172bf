"""The parameter server of A3C and IMPALA: actors send contributions to the hub (rank 0), which returns parameters.

See worker/gala_worker/gossip/README.md.

server = HubServer(plan, identity, loop=loop, contribution_bytes=size)   # on rank 0
client = HubClient(plan, identity, loop=loop, contribution_bytes=size)   # on every other rank
"""

from gala_worker.baselines.hub.client import BytesLike, HubClient
from gala_worker.baselines.hub.contributions import Contribution
from gala_worker.baselines.hub.server import HubServer
from gala_worker.transport.membership import Identity

__all__ = ["BytesLike", "Contribution", "HubClient", "HubServer", "Identity"]
