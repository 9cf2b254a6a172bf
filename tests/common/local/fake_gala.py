"""The real `gala` command and launcher, with fake workers, a fake final evaluation and short timeouts."""

from __future__ import annotations

import functools
import sys
from pathlib import Path

from gala import cli, local
from gala.experiment import machine
from gala.run_folder import summaries
from gala.storage.writer import lease, mirror

FINALIZE = """
import json, os, pathlib, sys, time
run = pathlib.Path(sys.argv[1])
print('{"event": "averaging"}', flush=True)
if (run.parent.parent / "fake-finalize").exists():
    sys.exit("no simulators left")
if (run.parent.parent / "fake-exit").exists():
    sys.exit()
if (run.parent.parent / "fake-kill").exists():
    os.kill(os.getpid(), 9)
if (run.parent.parent / "fake-wait").exists():
    print(json.dumps({"event": "playing", "words": "9 of 10 episodes"}) + "\\nan environment's chatter", flush=True)
while (run.parent.parent / "fake-wait").exists():
    time.sleep(0.02)
(run / "final").mkdir(exist_ok=True)
if (run.parent.parent / "fake-flaws").exists():
    score = {"episodes": 10, "meanReturn": None, "stdReturn": None, "humanNormalised": None}
else:
    score = {"episodes": 10, "meanReturn": 19.5, "stdReturn": 0.5, "humanNormalised": 1.14}
card = {"globalSteps": 1234567, "evaluation": {"greedy": score}}
if (run.parent.parent / "fake-card").exists():
    card |= json.loads((run.parent.parent / "fake-card").read_text())
(run / "final" / "card.json").write_text(json.dumps(card))
if (run.parent.parent / "fake-late-crash").exists():
    sys.exit("the simulator is gone")
"""

# On a busy machine one worker may start seconds after another that has finished already.
stragglers = 0.5 if Path("fake-hurry").exists() else 60.0
local.start = functools.partial(
    local.start,
    commands=local.Commands(
        worker=(sys.executable, str(Path(__file__).with_name("fake_worker.py"))),
        finalize=(sys.executable, "-c", FINALIZE),
        check=(sys.executable, "fake-check.py") if Path("fake-check.py").exists() else (),
    ),
    timeouts=local.SupervisorTimeouts(
        backoff_base=0.05, backoff_max=0.2, stop=5.0, leave=5.0, stragglers=stragglers, check=stragglers
    ),
    intervals=local.LauncherIntervals(tick=0.02, poll=0.1, record=0.2, line=0.1),
)
lease.LeaseTimes = functools.partial(lease.LeaseTimes, renew=0.2)
mirror.MirrorIntervals = functools.partial(mirror.MirrorIntervals, scan=0.1)
machine.GALA = (sys.executable, __file__)
summaries.available_cores = lambda: 8
summaries.write_report = lambda directory: (None, "not in this test")
cli.main()
