"""The experiment figures, by the names used in experiment definitions.

A figure is a function that takes the experiment and yields its sections, or nothing if there is no data yet. To add
one, write a module with such a function and register it in `FIGURES`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from gala.report.experiment import Experiment
from gala.report.render.canvas import use_report_style
from gala.report.render.section import FigureSection
from gala.studies.figures import (
    convergence,
    curves,
    epsilon_ball,
    final_scores,
    gradient_correlation,
    scaling,
    throughput,
)

Figure = Callable[[Experiment], Iterable[FigureSection]]

FIGURES: Final[Mapping[str, Figure]] = {
    "convergence": convergence.draw_sections,
    "curves": curves.draw_sections,
    "epsilon-ball": epsilon_ball.draw_sections,
    "gradient-correlation": gradient_correlation.draw_sections,
    "scaling": scaling.draw_sections,
    "scores": final_scores.draw_sections,
    "throughput": throughput.draw_sections,
}


def draw_figures(experiment: Experiment) -> list[FigureSection]:
    """Draw the figures that the experiment lists, in that order, and give their sections unique names."""
    sections: list[FigureSection] = []
    taken: set[str] = set()
    with use_report_style():
        for name in dict.fromkeys(experiment.figures):
            if name not in FIGURES:
                continue
            for section in FIGURES[name](experiment):
                free = next(candidate for candidate in _iter_candidate_names(section.name) if candidate not in taken)
                taken.add(free)
                sections.append(section if free == section.name else replace(section, name=free))
    return sections


def _iter_candidate_names(name: str) -> Iterator[str]:
    yield name
    yield from (f"{name}-{i}" for i in itertools.count(2))
