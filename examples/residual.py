"""A custom network to copy and change: a residual MLP with layer normalisation.

Run it with `gala run examples/custom-network.yaml`. GALA adds the policy and value heads. See
docs/reference/networks.md.
"""

from torch import nn


class Residual(nn.Module):
    """Maps observations [B, D] to float32 features [B, width]. Avoid BatchNorm: it depends on the batch."""

    def __init__(self, space, width=64, blocks=2):
        super().__init__()
        self.embed = nn.Linear(space.shape[0], width)  # `space` is that of the inputs, here a Box of D numbers
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(width), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, width))
            for _ in range(blocks)
        )

    def forward(self, inputs):
        features = self.embed(inputs)
        for block in self.blocks:
            features = features + block(features)
        return features.tanh()
