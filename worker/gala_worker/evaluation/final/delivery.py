"""The writing of a run's model and its card.

A correction is written as its controller itself, and takes effect only after the verdict `better`. So whatever
ends the final evaluation early leaves the controller. The file has the trained tensors in either case.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from gala import names
from gala.formats import comparison, model_card
from gala.spec import RunSpec
from gala.support import atomic
from gala.support.safe_json import mapping
from gala_worker.checkpointing import model_file
from gala_worker.evaluation.models.standing import select_judgement
from gala_worker.model.flat import Schema


class Delivery:
    """The files in a run's final/ folder."""

    def __init__(
        self,
        run_dir: Path,
        spec: RunSpec,
        card: dict[str, Any],
        tensors: Mapping[str, Tensor],
        schema: Schema,
        record: Mapping[str, Any],
    ) -> None:
        """Write the model. `card` is the caller's, who adds the scores to it."""
        self.model_path = run_dir / names.FINAL_DIRECTORY / names.MODEL_FILE
        self.card_path = self.model_path.with_name(names.CARD_FILE)
        self._spec, self._card, self._tensors, self._schema, self._record = spec, card, tensors, schema, record
        self._controller = spec.environment.corrected if spec.trainer is None else None
        """While it is the model. A custom trainer's score cannot be compared."""
        self._write_model("its comparison with the controller has not finished")

    def _write_model(self, reason: str) -> None:
        record = {**self._record, **({model_file.FALLBACK: reason} if self._controller else {})}
        path, schema = self.model_path, self._schema
        model_file.save_model(path, model_file.StoredModel.create(schema, self._tensors, record), self._spec)
        self._card[model_card.SHA256] = model_card.hash_model(path)

    def write_card(self, unfinished: Mapping[str, Any] = {}) -> None:
        """Write the card, with keys that hold only until the next call."""
        if self._controller is not None:
            found = mapping(self._card, comparison.KEY) or {comparison.ERROR: "the final model has no score"}
            self._card[comparison.KEY] = {"id": self._controller.id, **found, comparison.DELIVERED: True}
        atomic.replace(self.card_path, (json.dumps(self._card | dict(unfinished), indent=2) + "\n").encode())

    def settle(self, obstacle: str = "") -> None:
        """Follow the verdict in the card, which has been written. An `obstacle` makes it incomplete."""
        card = self._card
        if self._controller is None:
            return
        del card[model_card.SHA256]  # so that the card fits the file before and after it is replaced
        self.write_card()
        found = card[comparison.KEY]
        found |= {"verdict": comparison.INCOMPLETE, comparison.ERROR: obstacle} if obstacle else {}
        self._record = {**self._record, model_file.JUDGEMENT: select_judgement(card)}
        if comparison.get_verdict(found) == comparison.BETTER:
            self._controller, found[comparison.DELIVERED] = None, False
        elif "best" in card and card["best"]["evaluation"]["meanReturn"] <= found.get("meanReturn", math.inf):
            del card["best"]  # the card names it only if it beats the run's model
        self._write_model(comparison.describe(found))
        self.write_card()
