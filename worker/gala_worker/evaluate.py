"""Entry point of `gala evaluate`: `python -m gala_worker.evaluate RUN`. See `gala_worker.evaluation.command`."""

from gala_worker.evaluation.command import main as main
from gala_worker.system.lifecycle.slow_imports import exit_now
from gala_worker.system.user_code import user_program

if __name__ == "__main__":
    user_program.host(has_terminal=True)
    exit_now(main())
