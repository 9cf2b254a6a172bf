"""`srun gala run` under a real Slurm, with the batch file of `gala init slurm`."""

import json

import pytest

from hosted_run import PATIENCE_SECONDS, HostedRun, Slurm, require
from waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.fresh_interpreters, pytest.mark.timeout(900)]


@pytest.fixture
def slurm(hosts):
    require("slurmctld", "slurmd", "sbatch", "munged")
    return Slurm(hosts)


def test_two_nodes_train_one_model_and_a_further_job_ends_at_once(slurm):
    run = HostedRun(slurm.home, learners=2)
    slurm.run("gala init slurm; sbatch gala.sbatch")
    run.wait_for("training", "training")
    assert "node1 (task 1)  training" in slurm.run("gala status runs/ring")
    token = (run.directory.path / ".hosts/token").read_text().strip()
    assert token not in slurm.run("cat /proc/[0-9]*/cmdline 2>/dev/null | tr -cd '[:print:]'")
    run.finish()

    assert slurm.wait_for_end(1) == "COMPLETED"
    assert run.read_card()["averaged"] == [0, 1]
    assert run.read_card()["evaluation"]["greedy"]["meanReturn"] == 8
    assert "simulator 1 on node1" in run.read_log(1)
    assert token not in slurm.read_output(1)
    slurm.run("sbatch gala.sbatch")
    assert slurm.wait_for_end(2) == "COMPLETED"
    assert slurm.read_output(2).count("run ring is finished") == 1


def test_a_run_resumes_after_the_warning_and_a_requeue_on_other_nodes_and_outlives_a_node(slurm):
    run = HostedRun(slurm.home, learners=3, environment={"id": "world:World", "simulators": 2, "independent": True})
    slurm.run("gala init slurm; sbatch gala.sbatch --force")
    training = ["training"] * 3

    def interrupt(script, times):
        """Return the steps before the interruption, once all learners have resumed with at least these."""
        steps = run.wait_for(*training, steps=run.directory.saved_steps() + 300).global_steps
        slurm.run(script)
        eventually(lambda: all(len(run.read_starts(rank)) > times for rank in range(3)), PATIENCE_SECONDS, pause=0.5)
        assert all(run.read_starts(rank)[-1][1] >= 0.8 * steps for rank in range(3))

    interrupt("scancel --signal=USR1 1", 1)
    assert "resumes its run despite --force" in slurm.read_output(1)
    interrupt("scontrol update node=node0 state=drain reason=test; scontrol requeue 1", 2)
    assert [row.node[:5] for row in run.wait_for(*training).learners] == ["node1", "node1", "node2"]
    assert slurm.read_output(1).count("stopped at") == 2
    assert not list(run.directory.path.glob("learner-*/crashes.log"))
    for rank in range(3):
        assert (run.directory.learner(rank) / "metrics.jsonl").read_text().count('"event": "stopped"') == 2

    slurm.hosts.set_link("node2", is_up=False)
    assert slurm.hosts.kill("node2") > 3
    run.wait_for("training", "training", "lost")
    eventually(lambda: "down" in slurm.run("sinfo --noheader --nodes=node2 --format=%T"), PATIENCE_SECONDS, pause=1.0)
    run.finish()
    assert slurm.wait_for_end(1) == "COMPLETED"
    assert run.read_card()["averaged"] == [0, 1]
    assert run.read_card()["evaluation"]["greedy"]["meanReturn"] == 8
    assert "host node2 (task 1) at 10.77.0.3 is lost" in slurm.read_output(1)


def test_two_tasks_of_one_node_train_together_on_fixed_ports_and_then_alone(slurm):
    run = HostedRun(slurm.home, learners=2, algorithm="PPO", totalSteps=200)
    script = "gala run --address :9000; gala run --learners 1 --output own-$SLURM_PROCID"
    assert "did not appear" not in slurm.run(f"srun --nodes=1 --ntasks=2 sh -ec '{script}'")
    assert [each.address.gossip[-5:] for each in run.directory.read_plan().learners] == [":9001", ":9002"]
    for output in ("runs", "own-0", "own-1"):
        assert json.loads((slurm.home / output / "ring/run.json").read_text())["state"] == "finished"
