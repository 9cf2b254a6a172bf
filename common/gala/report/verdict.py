"""The verdict and the declared limits of a final model, in the words that the dashboard and the report show. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from gala.formats import comparison, limits
from gala.report.read import Record
from gala.support.plural import format_plural
from gala.support.safe_json import count, items, mapping, number

_LOOKS: Final = {
    comparison.BETTER: ("better", "▲"),
    comparison.WORSE: ("worse", "▼"),
    comparison.BREAKS_LIMITS: ("worse", "▼"),
    comparison.UNDECIDED: ("undecided", "≈"),
    comparison.INCOMPLETE: ("incomplete", "?"),
}
"""The CSS class of each verdict, and a sign for those who see no colours."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LimitRow:
    """A declared limit, with each player's worst value and the episodes that broke it."""

    bounds: str
    model: str
    controller: str
    is_broken: bool
    """By the model, in any episode."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Verdict:
    """The judgement of a final model. A text that does not apply is empty."""

    title: str = "Against the limits"
    look: str
    label: str
    """With its sign."""
    difference: str = ""
    interval: str = ""
    pairs: str = ""
    value: float | None = None
    """The difference as a number."""
    reason: str = ""
    """The verdict in a sentence, if the label and the figures do not say it all."""
    caveat: str = ""
    """A few words on what the label does not show."""
    fallback: str = ""
    """The sentence on which model the run has."""
    price: Sequence[str] = ()
    """Lines on what else differs between the players, and on the training."""
    limits: Sequence[LimitRow] = ()

    @property
    def detail(self) -> str:
        """The figures and the caveat in one line."""
        return ", ".join(filter(None, (self.difference, self.interval, self.pairs, self.caveat)))


def read_verdict(card: Record) -> Verdict | None:
    """Return that of a card or of a status's `finalModel`; None if it has neither a controller nor limits."""
    rows = [
        LimitRow(
            bounds=limits.describe_bounds(row),
            model=limits.describe_player(mapping(row, "model")),
            controller=limits.describe_player(other) if (other := mapping(row, "controller")) else "",
            is_broken=bool(count(row, "model", "broken")),
        )
        for row in items(card, limits.KEY)
    ]
    if not (found := mapping(card, comparison.KEY)):
        if any(row.is_broken for row in rows):
            return Verdict(look="worse", label="▼ Breaks limits", limits=rows)
        if any(count(row, "model", "unmeasured") for row in items(card, limits.KEY)):
            return Verdict(look="incomplete", label="? Incomplete", limits=rows)
        return Verdict(look="better", label="✓ Keeps limits", limits=rows) if rows else None
    verdict, value = comparison.get_verdict(found), number(found, "difference")
    look, sign = _LOOKS[verdict]
    difference, interval = ("", "") if value is None else comparison.format_difference(found)
    is_replaced = found.get(comparison.DELIVERED) is True
    is_broken = verdict != comparison.BREAKS_LIMITS and any(row.is_broken for row in rows)
    remarks = {comparison.BROKEN_LIMITS, comparison.DIFFERENT_STARTS, comparison.DISASTERS} & found.keys()
    is_plain = verdict != comparison.INCOMPLETE and "differenceHigh" in found and not remarks
    model = comparison.describe_model(found)
    lines = [*comparison.list_price(found), ("training", comparison.describe_training(card))]
    return Verdict(
        title="Against the controller",
        look=look,
        label=f"{sign} {verdict.capitalize()}",
        difference=difference,
        interval=interval,
        pairs=format_plural(count(found, "pairedEpisodes") or 0, "pair"),
        value=value,
        reason="" if is_plain else comparison.describe_in_sentence(found),
        caveat="the run's model is the controller" if is_replaced else "breaks a limit" * is_broken,
        fallback=model and f"{model.capitalize()}.",
        price=[f"{label.capitalize()}: {words}" for label, words in lines if words],
        limits=rows,
    )
