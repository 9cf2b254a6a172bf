"""A batched simulator in torch, in the form that Isaac Lab and ManiSkill have: one scene holds all instances.

It takes and returns tensors on its device, and resets a drone within the step that ends its episode.
"""

import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space

SECONDS_PER_STEP = 0.1
TIME_LIMIT = 100
MAX_DISTANCE = 4.0


class Drones(VectorEnv):
    """Point masses that fly to a target and stay there. A step earns up to 1; straying ends the episode."""

    def __init__(self, num_envs, dimensions=3, device="cpu"):
        self.num_envs, self.device = num_envs, device
        self.metadata = {"autoreset_mode": AutoresetMode.SAME_STEP}
        self.single_observation_space = spaces.Box(-torch.inf, torch.inf, (3 * dimensions,))
        self.single_action_space = spaces.Box(-1.0, 1.0, (dimensions,))
        self.observation_space = batch_space(self.single_observation_space, num_envs)
        self.action_space = batch_space(self.single_action_space, num_envs)
        self.generator = torch.Generator(device)
        self.position, self.velocity, self.target = torch.zeros(3, num_envs, dimensions, device=device)
        self.time = torch.zeros(num_envs, dtype=torch.long, device=device)

    def reset(self, *, seed=None, options=None):
        if seed is not None:
            self.generator.manual_seed(seed)
        self._restart(torch.arange(self.num_envs, device=self.device))
        return self._observe(), {}

    def step(self, actions):
        self.velocity += SECONDS_PER_STEP * (2.0 * actions - 0.5 * self.velocity)
        self.position += SECONDS_PER_STEP * self.velocity
        self.time += 1
        distance = (self.position - self.target).norm(dim=1)
        terms = {"near": torch.exp(-2.0 * distance), "effort": -0.01 * actions.square().mean(1)}
        terminated, truncated = distance > MAX_DISTANCE, self.time >= TIME_LIMIT
        info = {"terms": terms, "distance": distance}
        ended = (terminated | truncated).nonzero()[:, 0]
        if len(ended):
            info["final_obs"] = self._observe()  # the return at a time limit is bootstrapped from it
            self._restart(ended)
        return self._observe(), terms["near"] + terms["effort"], terminated, truncated, info

    def _restart(self, which):
        drawn = torch.rand(len(which), self.target.shape[1], generator=self.generator, device=self.device)
        self.target[which] = 2.0 * drawn - 1.0
        self.position[which], self.velocity[which], self.time[which] = 0.0, 0.0, 0

    def _observe(self):
        return torch.cat([self.position, self.velocity, self.target - self.position], 1)
