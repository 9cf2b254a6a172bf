"""The names with which users' programs load a run's parameters (docs/reference/models.md)."""

from gala_worker.evaluation.evaluators import Player
from gala_worker.evaluation.models.loading import enter_code_folder, evaluation_seed, load_best, load_newest, open_plan

__all__ = ["Player", "enter_code_folder", "evaluation_seed", "load_best", "load_newest", "open_plan"]
