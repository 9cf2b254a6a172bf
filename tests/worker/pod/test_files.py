"""The pod that serves an exited pod's volume, with the results pod's own downloader."""

import asyncio

from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.pod import files
from gala_worker.results.download import DownloadTimeouts, download_all
from gala_worker.system.config import WorkerConfig
from pod_access import IN_POD
from ports import free_ports

MODEL = "final/model.safetensors"


def test_the_models_of_all_ranks_of_a_pod_can_be_downloaded(tmp_path):
    spec = {"environment": {"id": "CartPole-v1"}, "learners": 2, "worker": {"learnersPerPod": 2}}
    run = parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "pole"}, "spec": spec})
    ports = free_ports(2)
    planned = plan(run, address=lambda rank: Address(gossip="unused:1", http=f"127.0.0.1:{ports[rank]}"))
    (tmp_path / "plan.json").write_text(planned.to_json())
    for rank in range(2):
        (model := tmp_path / "volume" / f"learner-{rank}" / MODEL).parent.mkdir(parents=True)
        model.write_text(f"model {rank}")
    config = WorkerConfig(
        rank=0,
        plan_file=tmp_path / "plan.json",
        output_dir=tmp_path / "volume",
        threads=1,
        incarnation=0,
        access=IN_POD,
    )

    async def download():
        async with asyncio.TaskGroup() as tasks:
            serving = tasks.create_task(files.serve(config))
            left_out = await download_all(planned, tmp_path / "results", timeouts=DownloadTimeouts(), progress=print)
            serving.cancel()
        return left_out

    assert asyncio.run(download()) == {}
    assert [(tmp_path / "results" / f"learner-{rank}" / MODEL).read_text() for rank in range(2)] == [
        "model 0",
        "model 1",
    ]
