"""Measure the steps per CPU second of real learners with small networks, on the fast path and on the plain one.

    python benchmarks/speed/small_networks.py [FILE ...] [--baseline PYTHON] [--learners N] [--rounds 10] [--json]

The fast path computes the built-in MLP in NumPy (`gala_worker.backends.cpu.numpy_mlp`); the plain path uses torch and
autograd, as for any other network. `--baseline` adds the interpreter of another checkout, for a before and after.

Each contender trains the file's run with all its learners, without evaluations or checkpoints; A2C and PPO become
GALA-A2C and GALA-PPO. The contenders take turns in short rounds, so that noise affects all alike, and the CPU time is
that of all threads of all learners. Ratios are medians over the rounds. The shares are those of the learner threads'
wall time, so they need idle cores.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final
from unittest import mock

import yaml

ROOT: Final = Path(__file__).resolve().parents[2]
FILES: Final = ("examples/cartpole-a2c.yaml", "examples/cartpole-ppo.yaml", "benchmarks/zoo/cartpole-ppo.yaml")
FAST, PLAIN, BASELINE = "fast", "plain", "baseline"
NEVER: Final = 10**12
"""A number of steps that no measurement reaches."""


def write_plan(file: Path, folder: Path, learners: int | None) -> int:
    """Write the plan.json of an endless run of `file` with free ports, and return the number of learners."""
    from gala.plan import Address, plan
    from gala.spec import parse

    document = yaml.safe_load(file.read_text(encoding="utf-8-sig"))
    spec = document["spec"]
    spec |= {"totalSteps": NEVER, "evaluation": {"everySteps": None}, "checkpoint": {"everySteps": NEVER}}
    spec |= {"learners": learners} if learners else {}
    if spec.get("algorithm") in ("A2C", "PPO"):  # only gossiping learners pause between rounds
        spec["algorithm"] = f"GALA-{spec['algorithm']}"
    with ExitStack() as sockets:

        def reserve() -> str:
            return f"127.0.0.1:{sockets.enter_context(socket.create_server(('127.0.0.1', 0))).getsockname()[1]}"

        made = plan(
            parse(document), epoch=0, uid="benchmark", address=lambda _: Address(gossip=reserve(), http=reserve())
        )
    (folder / "plan.json").write_text(made.to_json())
    return len(made.ranks)


def serve_rounds(contender: str, folder: Path, rank: int) -> None:
    """Run one learner. It pauses until a line of standard input gives a round's steps, and answers with JSON."""
    from gala_worker.algorithms.gossiping import GossipAlgorithm
    from gala_worker.learner.worker import Worker
    from gala_worker.system.config import WorkerConfig

    total_seconds: Any = dict
    with suppress(ImportError):  # an older checkout has no timers
        from gala_worker.system.time_shares import total_seconds
    if contender == PLAIN:
        mock.patch("gala_worker.backends.cpu.numpy_mlp.is_supported", return_value=False).start()
        mock.patch("gala_worker.backends.cpu.numpy_optimizers.SMALL", 0).start()
        mock.patch("gala_worker.backends.cpu.numpy_optimizers.NumpyRMSprop", None).start()
    step, began, until = GossipAlgorithm.step, Counter[str](), 0

    def read_totals(steps: int) -> Counter[str]:
        return Counter({"steps": steps, "cpu": time.process_time(), **total_seconds()})

    def step_in_rounds(self: GossipAlgorithm, counters: Any, *, measure: bool) -> Any:
        nonlocal began, until
        if counters.steps >= until:
            print(json.dumps(read_totals(counters.steps) - began), flush=True)
            line = sys.stdin.readline()
            if not line:
                os._exit(0)  # there is nothing to save
            until = counters.steps + int(line)
            began = read_totals(counters.steps)
        return step(self, counters, measure=measure)

    mock.patch.object(GossipAlgorithm, "step", step_in_rounds).start()
    Worker(WorkerConfig(rank=rank, plan_file=folder / "plan.json", output_dir=folder, threads=1, incarnation=1)).run()


class Contender:
    """The learner processes of one run."""

    def __init__(self, name: str, python: str, file: Path, learners: int | None, stack: ExitStack) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        command = [python, "-P", __file__, "--contender", name, "--folder", str(folder)]
        # The contender writes its plan, because another checkout may read another format.
        ranks = range(int(subprocess.check_output([*command, str(file), "--learners", str(learners or 0)])))
        options: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        options["env"] = os.environ | {"OMP_NUM_THREADS": "1"}
        self._processes = [
            stack.enter_context(subprocess.Popen([*command, "--rank", str(rank)], **options)) for rank in ranks
        ]
        self._read()

    def run_round(self, steps: int) -> Counter[str]:
        """Let every learner make `steps` steps, and return the sums of their steps and seconds."""
        for process in self._processes:
            print(steps, file=process.stdin, flush=True)
        return self._read()

    def _read(self) -> Counter[str]:
        total = Counter[str]()
        for process in self._processes:
            assert process.stdout is not None
            if not (line := process.stdout.readline()):
                raise SystemExit(f"a learner exited with code {process.wait()}")
            total.update(json.loads(line))
        return total


def measure(file: Path, pythons: dict[str, str], *, learners: int | None, rounds: int, steps: int) -> dict[str, Any]:
    """Return each contender's steps per CPU second, the fast path's ratio to it, and its time shares."""
    results: dict[str, list[Counter[str]]] = {name: [] for name in pythons}
    with ExitStack() as stack:
        contenders = {name: Contender(name, python, file, learners, stack) for name, python in pythons.items()}
        for contender in contenders.values():
            contender.run_round(steps)  # warm up, and let the ring form
        for _ in range(rounds):
            for name, contender in contenders.items():
                results[name].append(contender.run_round(steps))
    rates = {name: [each["steps"] / each["cpu"] for each in measured] for name, measured in results.items()}
    summary = {}
    for name, measured in results.items():
        ratios = [fast / other for fast, other in zip(rates[FAST], rates[name], strict=True)]
        seconds = {key: value for key, value in sum(measured, Counter[str]()).items() if key not in ("steps", "cpu")}
        summary[name] = {
            "stepsPerCpuSecond": statistics.median(rates[name]),
            "ratio": statistics.median(ratios),
            "ratioRange": [min(ratios), max(ratios)],
            "shares": {key: value / sum(seconds.values()) for key, value in seconds.items()},
        }
    return summary


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="*", type=Path, default=[ROOT / name for name in FILES], metavar="FILE")
    parser.add_argument("--baseline", metavar="PYTHON", help="the interpreter of another checkout")
    parser.add_argument("--learners", type=int, help="instead of the file's number")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--steps", type=int, default=8192, help="per learner and round")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--contender", help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank is not None:
        serve_rounds(options.contender, options.folder, options.rank)
        return
    if options.contender:
        print(write_plan(options.files[0], options.folder, options.learners))
        return
    if min(options.rounds, options.steps) < 1:
        parser.error("--rounds and --steps must be at least 1")
    pythons = {FAST: sys.executable, PLAIN: sys.executable} | ({BASELINE: options.baseline} if options.baseline else {})
    for file in options.files:
        summary = measure(file, pythons, learners=options.learners, rounds=options.rounds, steps=options.steps)
        if options.json:
            print(json.dumps({"file": os.path.relpath(file), **summary}), flush=True)
            continue
        print(os.path.relpath(file))
        for name, each in summary.items():
            low, high = each["ratioRange"]
            ratio = "" if name == FAST else f"fast is {each['ratio']:.2f} times that ({low:.2f} to {high:.2f})"
            shares = ", ".join(f"{key} {share:.0%}" for key, share in each["shares"].items())
            print(f"  {name:9}{each['stepsPerCpuSecond']:8,.0f} steps per CPU second  {ratio:42}{shares}", flush=True)


if __name__ == "__main__":
    main()
