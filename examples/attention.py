"""A custom memory to copy and change: attention over the last steps. Also a task that needs memory.

Run it with `gala run examples/memory.yaml`. GALA resets the state with each episode, and keeps one for each simulator.
See docs/reference/networks.md.
"""

import gymnasium
import numpy as np
import torch
from torch import nn


class Attention(nn.Module):
    """Lets each step look at its own features and at those of the steps before it, `span` steps in all."""

    def __init__(self, num_features, span=8, heads=4):
        super().__init__()
        self.num_features, self.span, self.heads = num_features, span, heads
        self.query = nn.Linear(num_features, num_features)
        self.key_and_value = nn.Linear(num_features, 2 * num_features)
        # Without a score for each age, the order of the steps would be lost. At first, head h prefers the age h.
        self.age_scores = nn.Parameter(3 * torch.eye(heads, span))
        self.mix = nn.Linear(2 * num_features, num_features)

    def initial_state(self):
        """Return one simulator's state: a row for each earlier step, with its features and 1 if the step exists."""
        return torch.zeros(self.span - 1, self.num_features + 1)

    def step(self, features, state):
        """Map features [B, F] and states [B, span - 1, F + 1] to the outputs [B, F] and the next states."""
        rows = self.append(features[None], state)
        return self.attend(rows)[0], rows[:, 1:]

    def sequence(self, features, state):
        """Return the outputs [T, B, F] of T steps at once. This method is optional, and makes learning faster."""
        return self.attend(self.append(features, state))

    def append(self, features, state):
        return torch.cat((state, nn.functional.pad(features.transpose(0, 1), (0, 1), value=1.0)), 1)

    def attend(self, rows):
        """Return the outputs [T, B, F] for the last T of the rows [B, span - 1 + T, F + 1]."""
        seen, exists = rows[..., :-1], rows[:, None, None, :, -1] > 0
        new, times = seen[:, self.span - 1 :], torch.arange(rows.shape[1], device=rows.device)
        ages = times[self.span - 1 :, None] - times  # [T, span - 1 + T]
        is_visible = exists & (ages >= 0) & (ages < self.span)
        scores = torch.where(is_visible, self.age_scores[:, ages.clamp(0, self.span - 1)], -1e9)
        parts = self.query(new), *self.key_and_value(seen).chunk(2, -1)
        query, key, value = (part.unflatten(-1, (self.heads, -1)).transpose(1, 2) for part in parts)
        found = (query @ key.transpose(2, 3) / key.shape[-1] ** 0.5 + scores).softmax(-1) @ value
        return self.mix(torch.cat((new, found.transpose(1, 2).flatten(2)), -1)).tanh().transpose(0, 1)


class HiddenSpeeds(gymnasium.ObservationWrapper):
    """CartPole with only the cart's position and the pole's angle. Their speeds must be remembered."""

    def __init__(self, render_mode=None):
        super().__init__(gymnasium.make("CartPole-v1", render_mode=render_mode))
        self.observation_space = gymnasium.spaces.Box(-np.inf, np.inf, (2,), np.float32)

    def observation(self, observation):
        return observation[::2]
