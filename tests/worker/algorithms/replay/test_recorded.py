"""GALA-SAC starts from an earlier run's steps or from a data set that Minari wrote (`spec.experience`)."""

import json
import shutil
import sys
import warnings
from pathlib import Path

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.envs.registration import EnvSpec

from gala import names, storage
from gala.errors import SpecError, UsageError
from gala.formats.notices import Kind
from gala.remote.code import check_document
from gala.spec import Policy
from gala_worker.algorithms.replay.recorded.minari_steps import MinariSteps
from gala_worker.algorithms.replay.steps.spaces import check_spaces, describe_spaces
from gala_worker.algorithms.replay.storage.store import list_parts
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.spaces.observations import adapt_observations
from gala_worker.model import make_policy
from gala_worker.system.notices import Channel
from gala_worker.training import agent
from gala_worker.training.checks import memory_check

pytestmark = pytest.mark.slow

SIGNS = np.float32([[1, -1, 1, 1, -1, -1], [-1, -1, 1, -1, 1, 1]])


class Lock(gymnasium.Env):
    """Pays 1 after two actions with the right signs, which random ones find once in 60,000 episodes."""

    observation_space = spaces.Box(0, 2, (1,), np.float32)
    action_space = spaces.Box(-1, 1, (6,), np.float32)

    def reset(self, *, seed=None, options=None):
        self.stage = 0
        return np.float32([0]), {}

    def step(self, action):
        is_right = bool((action * SIGNS[self.stage] > 0.2).all())
        self.stage += 1
        is_open = is_right and self.stage == 2
        return np.float32([self.stage]), float(is_open), is_open or not is_right, False, {}


class Script(gymnasium.Env):
    """Its observations follow from its steps, and its reward from the action. Every second episode terminates."""

    def __init__(self, key="speed", low=2.0, limit=100.0, bonus=0.0, spoiled=-1):
        self.key, self.bonus, self.spoiled, self.steps = key, bonus, spoiled, 0
        pair = spaces.Tuple([spaces.Discrete(3, start=1), spaces.Box(0, limit, (2,), np.float64)])
        image = spaces.Box(0, 255, (12, 12, 3), np.uint8)
        self.observation_space = spaces.Dict([(key, spaces.Box(0, 100, (1,))), ("pair", pair), ("view", image)])
        self.action_space = spaces.Dict([("turn", spaces.Box(low, 10, (2,))), ("push", spaces.Box(-0.1, 0.3, (1,)))])

    def observe(self, offset=0):
        view = np.random.default_rng(self.steps + offset).integers(256, size=(12, 12, 3), dtype=np.uint8)
        pair = 1 + self.steps % 3, np.float64([self.steps % 50, offset])
        return {self.key: np.float32([self.steps % 7]), "pair": pair, "view": view}

    def reset(self, *, seed=None, options=None):
        return self.observe(offset=1), {}

    def step(self, action):
        self.steps += 1
        reward = np.nan if self.steps == self.spoiled else float(action["turn"][0] - action["push"][0]) + self.bonus
        return self.observe(), reward, self.steps % 10 == 5, self.steps % 10 == 0, {}


class Scale(torch.nn.Module):
    """An encoder without parameters."""

    def __init__(self, space, factor):
        super().__init__()
        self.factor = factor

    def forward(self, view):
        return view.flatten(1)[:, :4].float() * self.factor


SCRIPT = "RecordedScript-v0"


def encode(factor):
    return {"encoders": [{"key": "view", "id": "recorded_tasks:Scale", "kwargs": {"factor": factor}}]}


@pytest.fixture(autouse=True)
def surroundings(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(Path(__file__).parents[4] / "benchmarks/shared")
    monkeypatch.setitem(sys.modules, "recorded_tasks", sys.modules[__name__])
    monkeypatch.setitem(gymnasium.registry, SCRIPT, EnvSpec(SCRIPT, "recorded_tasks:Script"))
    monkeypatch.setattr(agent.FreshPolicy, "start", lambda self: None)  # encoders are not built again in a process
    monkeypatch.setattr(agent, "classify_frozen_tensors", lambda *arguments, **options: None)
    monkeypatch.setenv("MINARI_DATASETS_PATH", str(tmp_path / "minari"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def notices():
    with Channel() as channel:
        yield lambda: [each for each in channel.pending if "spec.experience" in each.message]


def make_run(experience=None, *, folder=None, task=SCRIPT, kwargs=None, training_rewards=None, **spec):
    from virtual_run import VirtualRun

    environment = {"id": task, "simulators": 1, "kwargs": kwargs or {}}
    spec = {"algorithm": "GALA-SAC", "learners": 1, "totalSteps": 1000, "environment": environment} | spec
    return VirtualRun(
        spec | {"experience": experience}, folder=folder and Path(folder), training_rewards=training_rewards
    )


def play(folder="first", *, saves=1, **options):
    """Store a run that is too short for a gradient step, and return each learner's steps."""
    with make_run(folder=folder, **options) as run:
        for _ in range(saves):
            run.train(run.steps + 24)
            run.save()
        Path(folder, names.PLAN_FILE).write_text(run.plan.to_json())
        return [each.algorithm.experience.buffer.steps for each in run.learners]


def start(experience, **options):
    """Return the recorded steps and the policy of a run that has started."""
    with make_run(experience, **options) as run:
        learner = run.learners[0].algorithm
        return learner.experience.recorded, learner.rule.policy


def record(env, actions, **options):
    """Play the actions under Minari's DataCollector, and return the source for `spec.experience`."""
    import minari

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Minari asks for an author
        env = minari.DataCollector(env, **options)
        env.reset(seed=0)
        for action in actions:
            if any(env.step(action)[2:4]):
                env.reset(seed=0)
        env.create_dataset("tests/played-v0")
        env._tmp_dir.cleanup()  # `close` leaves its finaliser, which would warn in a later test
    return [{"minari": "tests/played-v0"}]


def in_units(actions):
    """Return `Script`'s actions for rows [N, 3] between -1 and 1."""
    return [{"turn": 6 + 4 * row[:2], "push": 0.1 + 0.2 * row[2:]} for row in np.float32(actions)]


@pytest.mark.parametrize(
    "policy", [{}, encode(0.5), {"critic": {"privileged": ["speed"]}}], ids=["plain", "encoded", "privileged"]
)
def test_a_data_set_gives_the_steps_that_the_simulators_would(policy, notices):
    (own,) = play(policy=policy)
    source = record(gymnasium.make(SCRIPT, disable_env_checker=True), in_units(own.actions))
    recorded, _ = start(source, policy=policy)
    assert np.flatnonzero(recorded.terminated).tolist() == np.flatnonzero(own.terminated).tolist() == [4, 14]
    assert np.array_equal(recorded.observations, own.observations)
    assert np.array_equal(recorded.next_observations, own.next_observations)
    assert not np.array_equal(recorded.next_observations[9], recorded.observations[10])  # a time limit
    assert recorded.actions == pytest.approx(own.actions, abs=1e-5)
    assert recorded.rewards == pytest.approx(own.rewards, abs=1e-5)
    assert notices() == []


def test_a_data_set_is_read_from_its_folder_by_key_and_without_its_faults(notices):
    env = Script(spoiled=2)
    env.observation_space = spaces.Dict([*env.observation_space.items()][::-1])
    env.action_space = spaces.Dict([*env.action_space.items()][::-1])
    record(env, in_units([[0.5, 0, -0.5], [0, 0, 0], [np.inf, 0, 0], [3, 0, 0]]))
    shutil.move("minari/tests/played-v0", "copied")
    recorded, _ = start([{"minari": "copied"}], hyperparameters={"rewardClipping": True})
    assert recorded.actions == pytest.approx(np.float32([[0.5, 0, -0.5], [1, 0, 0]]), abs=1e-6)
    assert recorded.rewards.tolist() == [1, 1]
    _, outside, spoiled = notices()  # the first is that it has no spec
    assert "actions outside [2, 2, -0.1] to [10, 10, 0.3]" in outside.message
    assert (spoiled.kind, "2 steps" in spoiled.message) == (Kind.STEPS_NOT_FINITE, True)


@pytest.mark.parametrize("is_stored", [False, True], ids=["folder", "uri"])
def test_all_learners_steps_of_a_run_are_read_and_clipped_anew(is_stored, notices, tmp_path):
    made, location = play(learners=2, saves=2, hyperparameters={"rewardClipping": True}), "first"
    if is_stored:
        store = storage.open_store(location := f"file://{tmp_path}/stored/first")
        for file in filter(Path.is_file, Path("first").rglob("*")):
            store.upload(file.relative_to("first").as_posix(), file)
        shutil.rmtree("first")
    recorded, _ = start([{"run": location}])
    assert np.array_equal(recorded.actions, np.concatenate([each.actions for each in made]))
    assert np.array_equal(recorded.rewards, np.concatenate([each.environment_rewards for each in made]))
    assert (made[0].rewards.max(), recorded.rewards.min() > 1) == (1, True)
    assert notices() == []


def test_a_damaged_part_costs_only_its_steps(notices):
    play(saves=2)
    list_parts(Path("first/learner-0/replay"))[0].write_bytes(b"damaged")
    assert start([{"run": "first"}])[0].size == 24
    assert [each.kind for each in notices()] == [Kind.EXPERIENCE_LOST]


@pytest.mark.parametrize(
    ("kwargs", "of_run", "of_data_set"),
    [
        ({"key": "height"}, r"were speed Box\[1\], .* and are height Box\[1\]", r"observation\['height'\] was absent"),
        ({"low": 1.0}, "the bounds of turn differ", r"action\['turn'\] was Box\(2.0, 10.0.* is Box\(1.0, 10.0"),
    ],
)
def test_other_spaces_are_refused_by_name(kwargs, of_run, of_data_set):
    play()
    with pytest.raises(UsageError, match=rf"spec.experience\[0\]: first has other .*{of_run}.*; remove it"):
        start([{"run": "first"}], kwargs=kwargs)
    with pytest.raises(UsageError, match=rf"spec.experience\[0\]: tests/played-v0 has other .*{of_data_set}"):
        start(record(Script(), in_units([[0, 0, 0]])), kwargs=kwargs)


def test_other_bounds_of_the_observations_cost_no_step():
    play()
    sources = [{"run": "first"}, *record(Script(), in_units([[0, 0, 0]]))]
    assert start(sources, kwargs={"limit": 60.0}, hyperparameters={"dropStaleSteps": False})[0].size == 25


def test_a_data_set_may_have_the_arrays_that_a_simulator_may_return():
    import minari
    from minari.data_collector import EpisodeBuffer

    arrays = {"observations": np.float64([0, 1, 2]), "actions": SIGNS, "rewards": np.float32([[0], [1]])}
    arrays |= {"terminations": np.array([[False], [True]]), "truncations": np.zeros((2, 1), bool)}
    with warnings.catch_warnings(action="ignore"):
        minari.create_dataset_from_buffers("tests/arrays-v0", [EpisodeBuffer(**arrays, infos={})], env=Lock())
    with make_run([{"minari": "tests/arrays-v0"}], task="recorded_tasks:Lock") as run:
        run.train(260)
        assert (learner := run.learners[0].algorithm).pace.made
    assert (learner.experience.recorded.rewards.tolist(), learner.experience.recorded.terminated.tolist()) == (
        [0, 1],
        [False, True],
    )
    assert learner.experience.recorded.observations.tolist() == [[0], [1]]


def store_lock(observations=3, rewards=(0, 1), **options):
    """Store an episode of two steps of `Lock`, and return the source."""
    import minari
    from minari.data_collector import EpisodeBuffer

    arrays = {"observations": np.arange(observations)[:, None] / 2, "actions": SIGNS, "rewards": np.array(rewards)}
    arrays |= {"terminations": [False, True], "truncations": [False, False]}
    with warnings.catch_warnings(action="ignore"):
        minari.create_dataset_from_buffers("tests/lock-v0", [EpisodeBuffer(**arrays, infos={})], env=Lock(), **options)
    return [{"minari": "tests/lock-v0"}]


@pytest.mark.parametrize(
    ("arrays", "found"), [({"observations": 2}, "2 rewards and 2 obs"), ({"rewards": np.eye(2)}, "4 rewards and 3 obs")]
)
def test_an_episode_whose_arrays_disagree_is_refused_with_their_lengths(arrays, found):
    with pytest.raises(UsageError, match=f"episode 0: it has {found}.*; record one reward"):
        start(store_lock(**arrays), task="recorded_tasks:Lock")


def test_surplus_observations_get_a_notice(notices):
    assert start(store_lock(observations=4), task="recorded_tasks:Lock")[0].size == 2
    assert sum("2 rewards and 4 observations" in each.message for each in notices()) == 1


def test_a_data_set_may_have_spaces_of_another_float_type():
    wide = {"observation_space": spaces.Box(0, 2, (1,), float), "action_space": spaces.Box(-1, 1, (6,), float)}
    recorded, _ = start(store_lock(**wide), task="recorded_tasks:Lock")
    assert (recorded.observations.dtype, recorded.observations.tolist()) == (np.float32, [[0], [0.5]])
    assert recorded.actions.tolist() == SIGNS.tolist()


def test_a_data_set_without_its_environments_spec_is_said_to_be_unchecked(notices):
    env = gymnasium.wrappers.NormalizeReward(gymnasium.make("Pendulum-v1"))
    source = record(gymnasium.wrappers.TransformReward(env, lambda reward: min(reward, 10)), [np.float32([0])])
    assert start(source, task="Pendulum-v1")[0].size == 1
    assert ["cannot be checked" in each.message and "NormalizeReward" in each.message for each in notices()] == [True]


def test_recorded_episodes_are_told_apart():
    (own,), source = play(), record(Script(), in_units(np.zeros((12, 3))))
    recorded, _ = start([{"run": "first"}, *source, *source])
    assert recorded.episodes[:24].tolist() == own.episodes.tolist()
    assert recorded.positions.tolist() == [step % 5 for size in (24, 12, 12) for step in range(size)]
    assert len(set(recorded.episodes)) == len(set(recorded.episodes[recorded.positions == 0])) == 5 + 3 + 3


def test_other_action_bounds_are_refused_with_their_values(monkeypatch):
    play(task="recorded_tasks:Lock")
    monkeypatch.setattr(Lock, "action_space", spaces.Box(-2, 2, (6,), np.float32))
    with pytest.raises(UsageError, match=r"other action bounds .* were -1 to 1 .* are -2 to 2"):
        start([{"run": "first"}], task="recorded_tasks:Lock")


def test_an_encoder_without_parameters_is_told_by_its_kwargs():
    play(policy=encode(0.5))
    assert start([{"run": "first"}], policy=encode(0.5))[0].size == 24
    with pytest.raises(UsageError, match=r"other encoders .*'factor': 0.5.*'factor': 2"):
        start([{"run": "first"}], policy=encode(2))


def test_raw_rows_are_told_from_converted_ones_of_the_same_size():
    observed = spaces.Dict([("speed", spaces.Box(0, 1, (1,))), ("view", spaces.Box(0, 255, (12, 12, 3), np.uint8))])
    raw, packed = (adapt_observations("", observed, 2, raw=each)[0] for each in (True, False))
    policy = make_policy(packed, Lock.action_space, Policy(), seed=0, algorithm="GALA-SAC")
    assert (raw.shape, raw.dtype, list(raw.entries)) == (packed.shape, packed.dtype, list(packed.entries))
    with pytest.raises(UsageError, match="rawObservations"):
        check_spaces(*(describe_spaces(policy, each) for each in (raw, packed)))


@pytest.mark.parametrize("is_lossy", [True, False])
def test_lossy_images_get_a_notice(is_lossy, notices, monkeypatch):
    monkeypatch.setattr(Lock, "observation_space", spaces.Box(0, 255, (32, 32), np.uint8))
    env = gymnasium.wrappers.TransformObservation(Lock(), lambda _: np.zeros((32, 32), np.uint8), None)
    source = record(env, SIGNS, jpeg_encoding=is_lossy)
    adapter = SpaceAdapter(env.observation_space, env.action_space)
    policy = make_policy(adapter.observation_space, env.action_space, Policy(), seed=0, algorithm="GALA-SAC")
    (steps,) = MinariSteps(source[0]["minari"], "spec.experience[0]", adapter, policy)
    assert steps.observations.shape == (2, 1, 32, 32)
    assert sum("jpeg_encoding=False" in each.message for each in notices()) == is_lossy


def test_a_cluster_run_is_refused_for_a_malformed_uri():
    spec = {"algorithm": "GALA-SAC", "environment": {"id": SCRIPT}, "experience": [{"run": "gs://bucket/./first"}]}
    with pytest.raises(SpecError, match=r"spec.experience\[0\].run: a storage URI must be"):
        check_document({"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "run"}, "spec": spec})


def test_normalised_recordings_are_refused():
    source = record(gymnasium.wrappers.NormalizeReward(gymnasium.make("Pendulum-v1")), [np.float32([0])])
    with pytest.raises(UsageError, match="recorded behind NormalizeReward"):
        start(source, task="Pendulum-v1")


def test_other_kwargs_of_the_environment_are_refused_unless_the_steps_are_kept():
    play()
    data_set = record(gymnasium.make(SCRIPT, disable_env_checker=True), in_units([[0, 0, 0]]))
    for source, size in (([{"run": "first"}], 24), (data_set, 1)):
        with pytest.raises(UsageError, match=r"kwargs \{\}, not \{'bonus': 3\}.*dropStaleSteps=false keeps them"):
            start(source, kwargs={"bonus": 3})
        assert start(source, kwargs={"bonus": 3}, hyperparameters={"dropStaleSteps": False})[0].size == size
        assert start(source, kwargs={"max_episode_steps": 3})[0].size == size


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ({"run": "nowhere"}, "nowhere does not exist, so it has no learner-N/replay; give another run of GALA-SAC"),
        ({"minari": "tests/unknown-v0"}, "neither a data set's folder nor an id .* `minari download`"),
        ({"minari": "broken"}, "broken cannot be read"),
    ],
)
def test_a_new_run_refuses_a_source_that_cannot_be_read(source, problem):
    Path("broken/data").mkdir(parents=True)
    Path("broken/data/metadata.json").write_text(json.dumps({}))
    with pytest.raises(UsageError, match=problem):
        start([source])


def test_a_missing_minari_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "minari", None)
    with pytest.raises(UsageError, match=r"needs Minari .*pip install .*\[minari\]"):
        start([{"minari": "tests/played-v0"}])


def test_a_resumed_run_has_the_steps_again_counts_them_once_and_outlives_them(notices):
    (made,), experience = play(), [{"run": "first"}]
    _, policy = start(experience)
    vectors = policy.extract_vector(torch.from_numpy(made.observations))
    assert policy.normalisation.count == 24
    assert policy.normalisation.mean.tolist() == pytest.approx(vectors.mean(0).tolist())
    play("second", experience=experience)
    counted = start(None, folder="second")[1].normalisation.count
    recorded, policy = start(experience, folder="second")
    assert (recorded.size, policy.normalisation.count, notices()) == (24, counted, [])
    shutil.rmtree("first")
    assert start(experience, folder="second")[0] is None
    assert [(each.kind, "continues without" in each.message) for each in notices()] == [(Kind.EXPERIENCE_LOST, True)]


def test_recorded_steps_count_in_the_memory_check(monkeypatch):
    play()
    monkeypatch.setattr(memory_check, "find_memory_limit", lambda: 10**9)
    assert start([{"run": "first"}])[0].size == 24
    (part,) = list_parts(Path("first/learner-0/replay"))
    part.rename(part.with_name(part.name.replace("-24-", "-2000000-")))
    with pytest.raises(UsageError, match=r"spec.experience: the run needs at least 1.9 GB .* 2,000,000 recorded steps"):
        start([{"run": "first"}])


def test_a_callbacks_rewards_are_said_not_to_apply(notices):
    play()
    with make_run([{"run": "first"}]):
        assert notices() == []
    start([{"run": "first"}], training_rewards=lambda transitions, rewards: rewards)
    assert ["training_rewards" in each.message for each in notices()] == [True]


@pytest.mark.parametrize(
    ("spec", "problem"),
    [
        ({"algorithm": "GALA-PPO", "experience": [{"run": "first"}]}, "must be unset except for algorithm GALA-SAC"),
        ({"experience": [{"run": "first", "minari": "first-v0"}]}, "exactly one of run and minari"),
    ],
)
def test_the_spec_refuses(spec, problem):
    with pytest.raises(SpecError, match=problem):
        make_run(**spec)


@pytest.mark.learning
def test_a_run_learns_from_recorded_steps_what_it_does_not_find_alone():
    rng = np.random.default_rng(0)
    source = record(Lock(), (np.float32(SIGNS[step % 2] * rng.uniform(0.3, 1, 6)) for step in range(100)))
    source *= 8  # these earn gradient steps, which the test would otherwise pay for in steps

    def opens_lock(experience):
        with make_run(experience, task="recorded_tasks:Lock", hyperparameters={"gradientStepsPerStep": 1}) as run:
            run.train(400)
            policy = run.learners[0].algorithm.rule.policy
            actions = policy.actions.mode(policy(torch.tensor([[0.0], [1.0]])).parameters)
            return bool((actions.numpy() * SIGNS > 0.2).all())

    assert (opens_lock(source), opens_lock(None)) == (True, False)
