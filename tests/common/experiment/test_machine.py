"""The local backend's view of a run's process and folder."""

from types import SimpleNamespace

from gala.experiment.backend import RunProgress
from gala.experiment.machine import LocalBackend


def test_a_run_that_finishes_while_it_is_polled_has_not_failed():
    on_disk = [RunProgress(state="interrupted")]

    def finish():
        on_disk[0] = RunProgress(state="finished")
        return 0

    backend = LocalBackend(SimpleNamespace(read_status=lambda run: on_disk[0]))
    backend._processes["pole"] = SimpleNamespace(exit_code=finish, last_line=lambda: "the summary")
    assert backend.sight(SimpleNamespace(name="pole")).state == "finished"
