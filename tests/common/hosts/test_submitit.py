"""`gala.train` in a job of submitit's local executor, which has the signal handlers of a Slurm job."""

import contextlib
import pickle
import signal

import psutil
import pytest
import submitit

import gala
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.snapshot import read_live_snapshot
from waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
PATIENCE_SECONDS = 120


@pytest.fixture
def interrupt(tmp_path, monkeypatch):
    """A function that submits a training, and sends its task a signal once it has steps to save. It returns the job."""
    monkeypatch.chdir(tmp_path)
    controllers, directory = [], RunDirectory(tmp_path / "runs/pole")

    def train():
        gala.train(name="pole", environment="CartPole-v1", algorithm="GALA-A2C", learners=1, total_steps=10**12)

    class Training(submitit.helpers.Checkpointable):
        def __call__(self):
            if not RunDirectory(tmp_path / "runs/pole").saved_steps():
                train()
            return RunDirectory(tmp_path / "runs/pole").read_record().state

    def interrupt(number, *, is_checkpointable=True):
        executor = submitit.LocalExecutor("jobs")
        executor.update_parameters(timeout_min=10)  # so short that submitit takes its warning for the time limit's
        job = executor.submit(Training() if is_checkpointable else train)
        controllers.append(job._process)
        eventually(lambda: (now := read_live_snapshot(directory)) and now.global_steps, PATIENCE_SECONDS, pause=0.2)
        assert not directory.saved_steps()
        (task,) = psutil.Process(job._process.pid).children()
        task.send_signal(number)
        job._process.wait(PATIENCE_SECONDS)
        assert (directory.read_record().state, directory.saved_steps() > 0) == ("stopped", True)
        return job

    yield interrupt
    for controller in controllers:
        with contextlib.suppress(psutil.NoSuchProcess):
            for process in psutil.Process(controller.pid).children(recursive=True):
                process.kill()
        controller.kill()
        controller.wait()


def test_a_preemption_saves_the_run_and_leaves_the_job_without_a_result(interrupt):
    assert not interrupt(signal.SIGTERM).paths.result_pickle.exists()


def test_the_warning_saves_the_run_before_the_job_is_requeued(interrupt):
    job = interrupt(signal.SIGUSR2)
    assert pickle.loads(job.paths.result_pickle.read_bytes()) == ("success", "stopped")
    assert "Requeued job" in job.stdout()


def test_the_run_of_a_job_that_submitit_does_not_requeue_is_stopped_and_not_failed(interrupt):
    with pytest.raises(submitit.core.utils.FailedJobError, match="not checkpointable"):
        interrupt(signal.SIGUSR2, is_checkpointable=False).result()
