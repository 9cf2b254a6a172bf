"""`srun gala run` under a real Slurm, with the batch file of `gala init slurm`."""

import json
import pickle
import re

import pytest

from gala.run_folder.rundir import RunDirectory
from hosted_run import PATIENCE_SECONDS, HostedRun
from waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.fresh_interpreters, pytest.mark.timeout(900)]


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
    slurm.run("gala init slurm; SLURM_RESTART_COUNT=1 sbatch gala.sbatch --force")  # as from a requeued job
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
    # Until the ring has closed, learner 0 gets no message, and the final model would leave it out as outdated.
    eventually(lambda: run.wait_for("training", "training", "lost").learners[1].out_peers == [0], PATIENCE_SECONDS)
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


def test_an_array_requeues_only_the_element_that_was_warned(slurm):
    (slurm.home / "gala").write_text("""#!/bin/bash
trap 'exit 138' USR1
echo "$SLURM_ARRAY_TASK_ID" >> starts
while [ "$SLURM_ARRAY_TASK_ID" != 1 ]; do sleep 1 & wait $!; done
""")
    slurm.run("gala init slurm; chmod +x gala; touch starts; PATH=$PWD:$PATH sbatch --array=1-4 --nodes=1 gala.sbatch")
    eventually(lambda: len(slurm.run("cat starts").split()) == 4, PATIENCE_SECONDS, pause=0.5)
    assert slurm.read_job("1_4")["JobId"] == "1"
    slurm.run("scancel 1_2; scancel --signal=USR1 1_4")
    eventually(lambda: len(slurm.run("cat starts").split()) > 4, PATIENCE_SECONDS, pause=0.5)
    assert [slurm.read_job(f"1_{element}")["Restarts"] for element in (1, 2, 3, 4)] == ["0", "0", "0", "1"]


def test_a_heterogeneous_job_from_an_interactive_shell_trains_one_ring_under_a_generated_name(slurm):
    run = HostedRun(slurm.home, learners=3)
    document = slurm.home / "galarun.yaml"
    document.write_text(document.read_text().replace('"name": "ring"', '"generateName": "ring-"'))
    with (slurm.home / "world.py").open("a") as file:
        file.write("import os; print('place', os.getenv('GALA_GPU_INDEX', os.getenv('GALA_RANK')), flush=True)")
    slurm.run("""
        gala init slurm
        sed -i 's/--nodes=2/--nodes=1/; s/^srun /&--het-group=0,1 /' gala.sbatch
        sed -i '/open-mode/a #SBATCH hetjob\\n#SBATCH --nodes=1 --ntasks=2 --cpus-per-task=2 --requeue' gala.sbatch
        script --quiet --return --command "srun --ntasks=2 --pty sh -c '[ ! -t 0 ] || sbatch gala.sbatch'" /dev/null
    """)
    eventually(lambda: list(slurm.home.glob("runs/*/run.json")), PATIENCE_SECONDS, pause=0.5)
    (folder,) = slurm.home.glob("runs/*")
    run.directory = RunDirectory(folder)
    rows = run.wait_for("training", "training", "training").learners
    eventually(lambda: all("place " in run.read_log(row.rank) for row in rows), PATIENCE_SECONDS)  # hosts copy logs
    places = {(row.node[:5], re.search(r"place (\d)", run.read_log(row.rank))[1]) for row in rows}
    assert sorted(place for _, place in places) == ["0", "0", "1"]

    slurm.run("scancel --signal=USR1 2")
    eventually(lambda: f"{folder.name} resumes:" in slurm.read_output(2), PATIENCE_SECONDS, pause=0.5)
    assert list(slurm.home.glob("runs/*")) == [folder]
    assert slurm.read_output(2).count(f"{folder.name} gets 3 of its 3 tasks") == 2


SUBMITIT = """
import gala, submitit

class Training(submitit.helpers.Checkpointable):
    def __call__(self):
        return gala.train("galarun.yaml", force=True).path.name

executor = submitit.SlurmExecutor("jobs")
executor.update_parameters(time=60, cpus_per_task=2)
executor.submit(Training())
"""


def test_a_job_of_submitit_with_an_inherited_restart_count_outlives_a_preemption_and_a_warning(slurm):
    run, result = HostedRun(slurm.home, learners=1), slurm.home / "jobs/1_0_result.pkl"
    (slurm.home / "submit.py").write_text(SUBMITIT)
    slurm.run("scontrol update partition=all GraceTime=20; SLURM_RESTART_COUNT=1 python submit.py")
    run.wait_for("training")
    uid = run.directory.read_record().uid

    preempt = "sbatch --partition=high --nodes=3 --exclusive --wrap=true"
    for restarts, script in enumerate((preempt, "scancel --signal=USR2 1"), start=1):
        steps = run.wait_for("training", steps=run.directory.saved_steps() + 300).global_steps
        slurm.run(script)
        eventually(lambda: slurm.read_job(1)["JobState"] != "RUNNING", PATIENCE_SECONDS, pause=0.5)
        assert (slurm.read_job(1)["Restarts"], result.exists()) == (str(restarts), False)
        assert (run.directory.read_record().state, run.directory.saved_steps() >= steps) == ("stopped", True)
        run.wait_for("training", steps=steps)
        assert (run.directory.read_record().uid, run.read_starts(0)[-1][0]) == (uid, "resumed")
    run.finish()
    assert slurm.wait_for_end(1) == "COMPLETED"
    assert pickle.loads(result.read_bytes()) == ("success", "ring")
