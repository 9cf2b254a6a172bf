"""Time GALA and its peers on this machine's GPU, one after the other, and print one table.

    python benchmarks/gpu/gpu_table.py [--only PATTERN ...] [--seconds 20] [--set spec.FIELD=VALUE] [--json FILE]
    python benchmarks/gpu/gpu_table.py --race

pong: the emulators alone, a process on each core, which no learner can exceed; GALA-A2C with the settings of
examples/cluster/pong.yaml, and 1, 4 and 16 learners of 16 simulators; synchronous A2C with the same. drones: GALA-PPO
on 4,096 drones of examples/drones.py, with the settings that rsl_rl gets. sac and mb: one simulator of Pendulum, with
each algorithm's defaults. The peers' programs are in benchmarks/speed, and each names the source of its settings. These
differ in their work for a step, so only `--race` compares learning: it gives the seconds from the command's start
until the last 100 games of Pong have a mean return of 18.

GALA's rows are real runs, timed from their metrics, which have a record about every 5 s. "mode" says whether the
learners used the GPU and its graphs, and "time" is their time shares. "start" is the time until all learners train, and
is not part of the rates. The GPU's use and power are those of the whole card, so leave it and the cores idle.
Without a GPU the rows are smaller, and show only that the programs work.
"""

from __future__ import annotations

import argparse
import fnmatch
import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

sys.path += [str(Path(__file__).parents[1] / folder) for folder in ("gpu", "shared", "speed")]

import gpu_results as results
from contenders import Contender
from gpu_meter import Gpu, Meter
from gpu_results import Learners, Record
from gpu_rows import Row, Rows

from gala.names import LOG_FILE
from gala.processes.gpus import VISIBLE
from gala.support import safe_json
from gala.support.cores import available_cores

POLL_SECONDS: Final = 0.5
SLACK_SECONDS: Final = 1.0
"""A row ends this much early, rather than wait for its next record."""
LOG_LINES: Final = 12


def measure(row: Row, options: argparse.Namespace, gpu: Gpu | None) -> Record:
    """Run a row until it has its result, fails or reaches the time limit, and kill it."""
    if row.absence:
        return {"row": row.name, "note": row.absence}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        folder, meter = Path(name), Meter(gpu)
        plan, began = row.prepare(folder), time.time()
        contender = Contender(folder, plan)
        try:
            while True:
                time.sleep(POLL_SECONDS)
                learners = [_read_records(file) for file in plan.records]
                window = results.select_window(learners, options.warm_up)
                race = results.summarise_race(learners, options.race, began) if options.race is not None else {}
                if failure := _find_failure(contender, learners, time.time() - began, options.limit):
                    break
                meter.sample(contender.count_cpu_seconds())
                is_timed = window and results.count_seconds(window) >= options.seconds - SLACK_SECONDS
                if "goalSeconds" in race or (is_timed and not race):
                    break
        finally:
            contender.kill()
        logs = [_read(file) for file in sorted(folder.glob(f"*/learner-*/{LOG_FILE}"))]
        result: Record = {"row": row.name, "mode": results.describe_modes(logs), **race}
        if (start := results.find_start(learners)) is not None:
            result["startSeconds"] = start - began
        if window and not _has_restarted(learners):
            result |= results.summarise(window) | meter.summarise(min(records[0]["time"] for records in window))
        if failure:
            shown = [_read(folder / LOG_FILE), *sorted(logs, key=lambda log: "Traceback" not in log)[:1]]
            result |= {"note": failure, "log": [line for log in shown for line in log.splitlines()[-LOG_LINES:]]}
        return result


def _find_failure(contender: Contender, learners: Learners, seconds: float, limit: float) -> str:
    if codes := contender.list_exit_codes():
        return f"exited with code {codes[0]}"
    if _has_restarted(learners):
        return "a learner was restarted"
    return f"stopped at the limit of {limit:g} s" if seconds >= limit else ""


def _has_restarted(learners: Learners) -> bool:
    return any(records[0].get("incarnation") != records[-1].get("incarnation") for records in learners if records)


def _read(file: Path) -> str:
    return file.read_text(errors="replace") if file.exists() else ""


def _read_records(file: Path) -> list[Record]:
    records = map(safe_json.json_object, _read(file).splitlines())
    return [each for each in records if each and each.get("kind") == "train"]


def open_gpu() -> tuple[Gpu | None, str]:
    """Confine all rows to the first visible GPU. Return it and its name, or None and why it cannot be read."""
    os.environ.setdefault("CUDA_DEVICE_ORDER", "PCI_BUS_ID")  # as NVML numbers them
    first = os.environ[VISIBLE] = os.environ.get(VISIBLE, "0").partition(",")[0]
    try:
        gpu = Gpu(first)
    except LookupError as error:
        return None, str(error)
    return gpu, gpu.source


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", nargs="+", default=["*"], metavar="PATTERN", help="names of rows, such as 'pong-gala-*'")
    add("--seconds", type=float, default=20.0, help="the measured time of each row (default: 20)")
    add("--warm-up", type=float, default=2.0, metavar="SECONDS", help="training that is not measured (default: 2)")
    add("--limit", type=float, metavar="SECONDS", help="of a row with its start (default: 180 more; in a race, 900)")
    add("--set", action="append", default=[], metavar="PATH=VALUE", help="for GALA's rows, as in gala run")
    add("--json", type=Path, metavar="FILE", help="append a line to it as each row ends")
    add("--race", type=float, nargs="?", const=18.0, metavar="RETURN", help="time Pong until this return (default: 18)")
    add("--device", choices=["cuda", "cpu"], help="default: cuda if NVML finds a GPU")
    return parser


def main() -> None:
    """Measure the chosen rows and print the table. Exit with 1 if a row failed."""
    parser = build_parser()
    options = parser.parse_args()
    if options.limit is None:
        options.limit = options.seconds + 180 if options.race is None else 900
    if not (0 < options.seconds < options.limit and options.warm_up >= 0):
        parser.error("--seconds must be above 0 and below --limit, and --warm-up at least 0")
    gpu, description = open_gpu()
    device, cores = options.device or ("cuda" if gpu else "cpu"), available_cores()
    offered = Rows(device, cores, options.set)
    rows = {row.name: row for row in (offered.list_timed() if options.race is None else offered.list_racing())}
    if unknown := [each for each in options.only if not fnmatch.filter(rows, each)]:
        parser.error(f"--only {unknown[0]!r} matches no row; choose from {', '.join(rows)}")
    try:
        lines = (options.json or Path(os.devnull)).open("a", buffering=1)
    except OSError as error:
        parser.error(f"--json {options.json}: {error.strerror}; name a file that can be written")
    os.environ.pop("PYTHONSAFEPATH", None)  # the peers' programs import their neighbours
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sizes = "full sizes" if device == "cuda" else "small sizes on the CPU"
    print("; ".join([f"{cores} cores", description, sizes, *options.set]), flush=True)
    done: list[Record] = []
    scratch = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
    os.environ["TMPDIR"] = scratch.name  # killed programs leave their temporary files
    try:
        for name in dict.fromkeys(name for each in options.only for name in fnmatch.filter(rows, each)):
            done.append(result := measure(rows[name], options, gpu))
            lines.write(json.dumps(result | {"device": device, "set": options.set}) + "\n")
            print(
                results.format_table([result]).splitlines()[-1], *result.get("log", ()), sep="\n    ", file=sys.stderr
            )
    except KeyboardInterrupt:
        raise SystemExit(130) from None
    finally:
        lines.close()
        scratch.cleanup()
        if done:
            print(f"\n{results.format_table(done)}")
    sys.exit(any("log" in each for each in done))


if __name__ == "__main__":
    main()
