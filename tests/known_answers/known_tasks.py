"""Tiny tasks whose best policy is known exactly. Earlier releases learned another policy on each kind."""

from typing import NamedTuple

import gymnasium
import numpy as np
from gymnasium import spaces

STEP_SECONDS = 0.04
SLOW = 10
"""The factor on the time of a slow step."""


class Answer(NamedTuple):
    """The best choice in one state."""

    observation: list | dict
    best: int
    mask: list | None = None
    before: tuple[list, ...] = ()
    """The episode's earlier observations, for a policy with memory."""


class Task(gymnasium.Env):
    """A task observes two numbers and takes one of two choices. Subclasses write `begin`, `observe` and `play`.

    Args:
        continuous: the action is a number, whose sign is the choice.
        crash_rate: the probability that a step raises, whatever its action. `crashes` counts those of all instances.
        shows_debt: the first number is -1 while an earlier choice's reward is to come, which is otherwise hidden.
    """

    observation_space = spaces.Box(-1, 1, (2,))
    action_space = spaces.Discrete(2)
    answers: tuple[Answer, ...]
    length = 16
    """The steps of an episode; `begin` may draw another number."""
    is_truncated = False
    crashes = 0

    def __init__(self, continuous=False, crash_rate=0.0, shows_debt=False):
        self.crash_rate, self.shows_debt, self.owed_seconds = crash_rate, shows_debt, 0.0
        if continuous:
            self.action_space = spaces.Box(-1, 1, (1,))

    def begin(self):
        """Draw an episode."""

    def observe(self):
        """Return the observation after `age` steps."""
        return [0, 0]

    def play(self, choice):
        """Return the reward for a choice after `age` steps."""
        raise NotImplementedError

    def take(self, steps):
        """Take about the time of this many usual steps."""
        self.owed_seconds += steps * STEP_SECONDS * (0.5 + self.np_random.random())

    def happens(self, probability):
        return self.np_random.random() < probability

    def crash(self):
        Task.crashes += 1
        raise RuntimeError("the simulator has crashed")

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.age = 0
        self.begin()
        return to_arrays(self.observe()), {}

    def step(self, action):
        self.take(1)
        if self.happens(self.crash_rate):
            self.crash()
        reward = float(self.play(int(decode(action))))
        self.age += 1
        is_over = self.age == self.length
        return to_arrays(self.observe()), reward, is_over and not self.is_truncated, is_over and self.is_truncated, {}


def to_arrays(observation):
    """Return a list, or a dictionary of them, as an environment's observation."""
    if isinstance(observation, dict):
        return {key: np.float32(part) for key, part in observation.items()}
    return np.float32(observation)


def decode(actions):
    """Return the choices that discrete or continuous actions stand for."""
    return actions if actions.dtype.kind == "i" else actions[..., 0] > 0


class LateReward(Task):
    """The first choice earns 0.3 at once, or 1 at the last of 32 steps. No later observation shows it."""

    answers, length, early = (Answer([1, 0], 1),), 32, 0.3

    def observe(self):
        return [self.age == 0 or -(self.shows_debt and self.waits), self.age / self.length]

    def play(self, choice):
        if self.age == 0:
            self.waits = choice
            return self.early * (not choice)
        return self.waits and self.age == self.length - 1


class EarlyReward(LateReward):
    """The first choice earns 0.5 at once, or that late 1, which a discount of 0.96 makes worth 0.28."""

    answers, early = (Answer([1, 0], 0),), 0.5


class Undiscounted(LateReward):
    """The same task, for a discount of 1, at which a reward's weight does not fall with its delay."""


class TimeLimit(Task):
    """At a fork, choice 0 earns 0.1 and leads to a place that is worth -1, and choice 1 to one that is worth 1.

    A time limit ends the episode there. Only the value of its last observation shows that choice 1 is better: the
    places are played in the episodes that begin in them.
    """

    answers = (Answer([0, 0], 1),)

    def begin(self):
        self.place = (-1, 0, 0, 1)[self.np_random.integers(4)]
        self.is_truncated = not self.place
        self.length, self.left = (1, 0) if self.is_truncated else (4, 4)

    def observe(self):
        return [self.place, self.left / 4]

    def play(self, choice):
        if self.place:
            self.left -= 1
            return self.place / 4
        self.place, self.left = 2 * choice - 1, 4
        return 0.1 * (not choice)


class Masks(Task):
    """Three choices earn 0, 1 and 2. One of them is illegal, which only the mask shows."""

    action_space = spaces.Discrete(3)
    answers = (Answer([0, 0], 2, [0, 1, 1]), Answer([0, 0], 2, [1, 0, 1]), Answer([0, 0], 1, [1, 1, 0]))

    def observe(self):
        self.illegal = self.np_random.integers(3)
        return [0, 0]

    def action_masks(self):
        return np.arange(3) != self.illegal

    def play(self, choice):
        return choice


class UnevenScenes(Task):
    """A hidden scene pays 1 for its own choice. That of choice 1 has a quarter of the episodes, and is slow."""

    answers, length = (Answer([0, 0], 0),), 8
    slow_share, pay = 0.25, (1, 1)

    def begin(self):
        self.scene = int(self.happens(self.slow_share))

    def play(self, choice):
        self.take(SLOW * self.scene)
        return self.pay[self.scene] * (choice == self.scene)


class RichScene(UnevenScenes):
    """The fast scene is the rarer one, and its steps come in bursts. It pays six times as much."""

    slow_share, pay, length = 0.6, (6, 1), 16


class RarePenalty(Task):
    """Choice 1 earns 1, but one time in ten it costs 40 instead. Choice 0 earns nothing."""

    answers = (Answer([0, 0], 0),)

    def play(self, choice):
        return choice * (-40 if self.happens(0.1) else 1)


class Gamble(Task):
    """Choice 1 earns 1, but one time in 25 it costs 2,000. Choice 0 costs 0.5. The mean logarithm favours choice 1."""

    answers = (Answer([0, 0], 0),)

    def play(self, choice):
        return (-2000 if self.happens(0.04) else 1) if choice else -0.5


class LongOdds(Task):
    """Choice 1 earns 1, but one time in 500 it costs 2,000, so most minibatches lack the loss. Choice 0 earns 0."""

    answers, length = (Answer([0, 0], 0),), 1
    usual, rare, odds = 1, -2000, 500

    def play(self, choice):
        return choice * (self.rare if self.happens(1 / self.odds) else self.usual)


class Lottery(LongOdds):
    """Choice 1 costs 0.01, and its rare win of 20 is worth that."""

    answers, usual, rare = (Answer([0, 0], 1),), -0.01, 20


class FailurePenalty(Task):
    """It pays 1 for the choice that it shows. In one step in eight it shows a danger, where choice 1 costs 20,000."""

    answers, length = (Answer([-1, 0], 0), Answer([1, 0], 1), Answer([0, 1], 0)), 1

    def begin(self):
        self.shown = 0 if self.happens(0.125) else self.np_random.choice((-1, 1))

    def observe(self):
        return [self.shown, not self.shown]

    def play(self, choice):
        return choice == (self.shown > 0) if self.shown else -20_000 * choice


class SlowLosses(Task):
    """A bet wins 1 three times in four, and otherwise loses 1, which takes long. Not to bet earns nothing."""

    answers = (Answer([0, 0], 1),)

    def play(self, choice):
        is_lost = choice and self.happens(0.25)
        self.take(SLOW * is_lost)
        return -1 if is_lost else choice


class SlowReset(Task):
    """Choice 1 earns 1 four steps before the end, and costs 2 at the last step. It also makes the next reset slow."""

    answers = (Answer([1, 0.25], 0, before=tuple([0, left / 16] for left in range(12, 4, -1))),)
    is_owing = False

    def begin(self):
        self.take(SLOW * (1 + 4 * self.is_owing))
        self.length, self.is_owing = int(self.np_random.integers(8, 17)), False

    def observe(self):
        return [(left := self.length - self.age) == 4 or -(self.shows_debt and self.is_owing), left / 16]

    def play(self, choice):
        if self.length - self.age == 4:
            self.is_owing = bool(choice)
            return choice
        return -2 * (self.is_owing and self.length - self.age == 1)


class TaskByIndex(Task):
    """The last quarter of the `simulators` is slow, and has a task of its own, which pays for the other choice."""

    answers = tuple(Answer([task, 0], task, before=([task, 0],) * 7) for task in (0, 1))

    def __init__(self, dense_simulator_index, simulators, **options):
        super().__init__(**options)
        self.task = int(dense_simulator_index >= 0.75 * simulators)

    def observe(self):
        return [self.task, 0]

    def play(self, choice):
        self.take(3 * self.task)
        return choice == self.task


class Pause(Task):
    """It pays for the choice that it shows. The first simulator pauses early on, so that its last steps grow old."""

    answers = (Answer([-1, 0], 0), Answer([1, 0], 1))

    def __init__(self, dense_simulator_index, **options):
        super().__init__(**options)
        self.steps_to_pause = -1 if dense_simulator_index else 40

    def observe(self):
        self.shown = int(self.happens(0.5))
        return [2 * self.shown - 1, 0]

    def play(self, choice):
        self.steps_to_pause -= 1
        self.take(500 * (self.steps_to_pause == 0))
        return choice == self.shown


class Cue(Task):
    """The first observation shows the choice that pays at the last of 4 steps. Only a memory can know it then."""

    answers = tuple(Answer([0, 1], cue, before=([2 * cue - 1, 0], [0, 0], [0, 0])) for cue in (0, 1))
    length, share = 4, 0.5

    def begin(self):
        self.cue = int(self.happens(self.share))

    def observe(self):
        return [(2 * self.cue - 1) * (self.age == 0), self.age == self.length - 1]

    def play(self, choice):
        return self.age == self.length - 1 and choice == self.cue


class SlowCue(Cue):
    """Cue 1 is the rarer one, and its steps are slow, so other simulators play whole episodes meanwhile."""

    share = 0.35

    def play(self, choice):
        self.take(SLOW * self.cue)
        return super().play(choice)


class Marker(Task):
    """Long episodes begin with a marker, and each step pays for choice 1. Short ones have none, and pay for choice 0.

    All other observations are alike. A state that is lost within an episode, kept beyond it or taken from another
    simulator confuses the two kinds, and the long one has far more steps.
    """

    answers = (
        Answer([0, 0], 0),
        Answer([0, 0], 0, before=([0, 0],) * 2),
        Answer([0, 0], 1, before=([1, 0], *([0, 0],) * 11)),
    )

    def begin(self):
        self.is_marked = self.happens(0.4)
        self.length = int(self.np_random.integers(16, 25)) if self.is_marked else 3

    def observe(self):
        return [self.is_marked and self.age == 0, 0]

    def play(self, choice):
        return choice == self.is_marked


class FarGoal(Task):
    """Each choice is a step to the left or to the right. The real goal is too far, so every real reward is -1.

    Only the places that an episode has passed can teach the way to a goal.
    """

    observation_space = spaces.Dict(achieved_goal=spaces.Box(-9, 9, (1,)), desired_goal=spaces.Box(-9, 9, (1,)))
    answers = tuple(
        Answer({"achieved_goal": [place], "desired_goal": [goal]}, int(goal > place))
        for place, goal in ((0, 1), (0, -1), (0, 2), (0, -2), (2, 1), (-2, -1))
    )
    length, is_truncated = 6, True

    def begin(self):
        self.place = int(self.np_random.integers(-2, 3))

    def observe(self):
        return {"achieved_goal": [self.place], "desired_goal": [9]}

    def compute_reward(self, achieved_goal, desired_goal, info):
        return (achieved_goal == desired_goal).all(-1) - 1.0

    def play(self, choice):
        self.place += 2 * choice - 1
        return -1


class BrokenReset(Task):
    """At the last step, choice 0 earns 1. Choice 1 earns 2, or half of the time costs 4 and breaks the next reset."""

    answers, length = (Answer([1, 0], 0, before=([0, 0],) * 7),), 8
    is_wrecked = False

    def begin(self):
        if self.is_wrecked:
            self.crash()

    def observe(self):
        return [self.age == self.length - 1, 0]

    def play(self, choice):
        if self.age < self.length - 1:
            return 0
        self.is_wrecked = choice and self.happens(0.5)
        return -4 if self.is_wrecked else 1 + choice


class BrokenStep(BrokenReset):
    """The collision breaks the step itself, so its cost is `supervision.failurePenalty`."""

    def play(self, choice):
        reward = super().play(choice)
        return self.crash() if self.is_wrecked else reward
