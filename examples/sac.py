"""A custom trainer for soft actor-critic (Haarnoja et al. 2018, arXiv 1812.05905).

Run it with `gala run examples/sac.yaml`. It supports any environment with continuous, bounded actions. See
docs/reference/trainers.md for the trainer interface. To use SAC without changing it, set `algorithm: GALA-SAC` instead.
"""

import copy
import math

import gymnasium as gym
import numpy as np
import torch
from torch import nn
from torch.nn.functional import mse_loss, softplus


def make_mlp(inputs, outputs, width):
    """Create an MLP with two hidden layers."""
    hidden = nn.Linear(inputs, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()
    return nn.Sequential(*hidden, nn.Linear(width, outputs))


class Agent(nn.Module):
    """All parameters that the learners average."""

    def __init__(self, observations, actions, width):
        super().__init__()
        self.actor = make_mlp(observations, 2 * actions, width)
        self.critics = nn.ModuleList(make_mlp(observations + actions, 1, width) for _ in range(2))
        # The targets track the averaged critics, so they are averaged too. They are in no optimiser, but must not be
        # frozen: checkpoints omit frozen parameters, so a restarted learner would have random targets.
        self.targets = copy.deepcopy(self.critics)
        # The learners share the entropy temperature. Learning its logarithm keeps it positive.
        self.log_temperature = nn.Parameter(torch.zeros(()))

    def act(self, observation):
        """Return the greedy actions [B, A], from -1 to 1."""
        return self.actor(observation).chunk(2, dim=1)[0].tanh()

    def sample(self, observation):
        """Sample actions [B, A], from -1 to 1, and return them with their log-probabilities [B, 1]."""
        mean, log_std = self.actor(observation).chunk(2, dim=1)
        normal = torch.distributions.Normal(mean, log_std.clamp(-5, 2).exp(), validate_args=False)
        raw = normal.rsample()
        log_jacobian = 2 * (math.log(2) - raw - softplus(-2 * raw))  # of tanh: log(1 - tanh²)
        return raw.tanh(), (normal.log_prob(raw) - log_jacobian).sum(dim=1, keepdim=True)


def q_values(critics, observation, action):
    """Return each critic's Q-values [B, 1]."""
    return [critic(torch.cat([observation, action], dim=1)) for critic in critics]


class SAC:
    """The trainer. Each learner creates one. `memory` is the replay buffer's capacity in transitions."""

    def __init__(self, task, width=256, batch=256, rate=3e-4, discount=0.99, tau=0.005, memory=1_000_000, warmup=1000):
        self.task, self.device, self.memory, self.warmup = task, task.device, memory, warmup
        self.batch, self.discount, self.tau = batch, discount, tau
        self.env, self.simulators = self.make_env(), None
        self.sizes = self.env.observation_space.shape[0], self.env.action_space.shape[0]
        self.model = Agent(*self.sizes, width).to(task.device)
        trained = [*self.model.actor.parameters(), *self.model.critics.parameters(), self.model.log_temperature]
        self.optimizer = torch.optim.Adam(trained, lr=rate, fused=True)

    def make_env(self):
        """Create the run's environment, with flat observations [O] and actions [A] from -1 to 1."""
        env = gym.wrappers.RescaleAction(self.task.make_environment(), np.float32(-1), np.float32(1))
        return gym.wrappers.FlattenObservation(env)

    def start_simulators(self):
        """Create the simulators. Not in `__init__`, where all learners share a seed and which evaluation also calls."""
        factories = [self.make_env] * self.task.environment.simulators
        self.simulators = gym.vector.SyncVectorEnv(factories, autoreset_mode=gym.vector.AutoresetMode.SAME_STEP)
        self.observation, _ = self.simulators.reset(seed=int(torch.randint(2**31, ())))
        self.scores = np.zeros(len(factories))
        # A row for each transition: observation, action, reward, next observation, and whether it terminated.
        self.widths = [self.sizes[0], self.sizes[1], 1, self.sizes[0], 1]
        self.replay, self.added = torch.zeros(self.memory, sum(self.widths), device=self.device), 0

    def update(self, progress):
        """Take one step in every simulator, then one gradient step."""
        if self.simulators is None:
            self.start_simulators()
        returns = self.collect()
        metrics = self.learn() if self.added >= self.warmup else {}
        return {"steps": len(self.scores), "returns": returns, **metrics}

    def collect(self):
        """Add one transition per simulator to the replay buffer. Return the scores of the episodes that ended."""
        with torch.no_grad():
            action = self.model.sample(self.tensor(self.observation))[0].cpu().numpy()
        observation, reward, terminated, truncated, infos = self.simulators.step(action)
        ended = terminated | truncated
        next_observation = observation.copy()
        if ended.any():  # `observation` then starts the next episode, and the final observation is in `infos`
            next_observation[ended] = np.stack(infos["final_obs"][ended])
        # Store `terminated`, not `ended`: the critics must bootstrap when a time limit truncates an episode.
        rows = self.tensor(np.column_stack([self.observation, action, reward, next_observation, terminated]))
        self.replay[(self.added + torch.arange(len(rows))) % self.memory] = rows  # overwrites the oldest
        self.added += len(rows)

        self.observation = observation
        self.scores += reward
        returns, self.scores = self.scores[ended], np.where(ended, 0, self.scores)
        return returns

    def learn(self):
        """Take one Adam step on three losses. Each loss has gradients for its own parameters only."""
        model, temperature = self.model, self.model.log_temperature.exp()
        batch = self.replay[torch.randint(min(self.added, self.memory), (self.batch,))]
        observation, action, reward, next_observation, terminated = batch.split(self.widths, dim=1)
        with torch.no_grad():
            next_action, log_prob = model.sample(next_observation)
            next_value = torch.minimum(*q_values(model.targets, next_observation, next_action)) - temperature * log_prob
            td_target = reward + self.discount * (1 - terminated) * next_value
        critic_loss = sum(mse_loss(value, td_target) for value in q_values(model.critics, observation, action))

        model.critics.requires_grad_(False)
        action, log_prob = model.sample(observation)
        value = torch.minimum(*q_values(model.critics, observation, action))
        actor_loss = (temperature.detach() * log_prob - value).mean()
        model.critics.requires_grad_(True)

        entropy = -log_prob.detach().mean()
        temperature_loss = temperature * (entropy + self.sizes[1])  # it falls while entropy is above -A

        self.optimizer.zero_grad()
        (critic_loss + actor_loss + temperature_loss).backward()
        self.optimizer.step()
        with torch.no_grad():
            for target, critic in zip(model.targets.parameters(), model.critics.parameters(), strict=True):
                target.lerp_(critic, self.tau)
        return {"critic_loss": critic_loss, "temperature": temperature, "entropy": entropy}

    def evaluate(self):
        """Yield the scores of ten greedy episodes with fixed seeds."""
        for seed in range(10):
            observation, _ = self.env.reset(seed=seed)
            score, ended = 0.0, False
            while not ended:
                action = self.model.act(self.tensor(observation[None]))[0].cpu().numpy()
                observation, reward, terminated, truncated, _ = self.env.step(action)
                score, ended = score + reward, terminated or truncated
            yield score

    def act(self, observation, deterministic):
        """Return the environment's action for one of its observations. `gala.load` plays with this method."""
        inputs = self.tensor(self.env.observation(observation)[None])  # flattened
        action = self.model.act(inputs) if deterministic else self.model.sample(inputs)[0]
        return self.env.env.action(action[0].cpu().numpy())  # scaled to the bounds

    def tensor(self, array):
        return torch.as_tensor(array, dtype=torch.float32, device=self.device)

    def state_dict(self):
        """Return the optimiser's state for checkpoints. A restarted learner fills a new replay buffer."""
        return self.optimizer.state_dict()

    def load_state_dict(self, state):
        """Restore the result of `state_dict`."""
        self.optimizer.load_state_dict(state)
