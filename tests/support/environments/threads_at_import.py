"""A simulator whose module starts a thread and runs torch on two when it is imported. A fork has none of these."""

from concurrent.futures import ThreadPoolExecutor

import torch

from fragile import Client

CLIENT_LOOP = ThreadPoolExecutor(1)
CLIENT_LOOP.submit(int).result()
torch.set_num_threads(2)
WEIGHTS = torch.ones(512, 512).tanh()


class ThreadedClient(Client):
    def reset(self, *, seed=None, options=None):
        assert (WEIGHTS * WEIGHTS).sum() > 0
        return CLIENT_LOOP.submit(super().reset).result()
