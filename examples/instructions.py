"""An agent that follows written instructions, with a pretrained sentence encoder in front of its policy.

Run it with `gala run examples/instructions.yaml`. See docs/guide/network.md.
"""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
import torch
from gymnasium import spaces
from torch import Tensor, nn

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
SIZE, MAX_STEPS = 5, 12
ROOMS = {"kitchen": (0, 0), "bathroom": (0, SIZE - 1), "garden": (SIZE - 1, 0), "garage": (SIZE - 1, SIZE - 1)}
MOVES = np.array([(-1, 0), (1, 0), (0, -1), (0, 1)])
# The two sets share no word but "the", so only the meaning of an unseen instruction leads to its room.
WORDINGS = {
    "training": {
        "kitchen": "cook dinner, boil the pasta, fry an egg, chop the onions, make a sandwich, heat the soup, "
        "roast the chicken, peel the potatoes, brew some coffee, prepare a meal, stir the sauce, fill the fridge",
        "bathroom": "take a shower, brush your teeth, wash your hands, flush the toilet, run a bath, comb your hair, "
        "hang up the towels, put on deodorant, refill the soap, dry your skin, clip your nails, apply some lotion",
        "garden": "water the flowers, mow the lawn, plant a tree, pull the weeds, rake the leaves, trim the hedge, "
        "dig the soil, pick some tulips, spread the compost, grow some herbs, tend the orchard, repot the ferns",
        "garage": "fix the car, change the tyres, check the engine, park the van, repair the bicycle, test the brakes, "
        "charge the battery, top up the fuel, tighten the wheels, tow the trailer, oil the gears, weld the exhaust",
    },
    "unseen": {
        "kitchen": "bake bread, grill the steak, slice the cheese, serve breakfast, preheat the oven, toss the salad",
        "bathroom": "shave the beard, use shampoo, gargle with mouthwash, scrub the tub, rinse off makeup, go floss",
        "garden": "prune the roses, sow seeds, cut the grass, fertilise the shrubs, mulch the bushes, gather daisies",
        "garage": "start the truck, service the motorbike, tune the motor, replace the clutch, drive the jeep, "
        "inspect the vehicle",
    },
}


class House(gymnasium.Env[dict[str, Any], int]):
    """A grid with a room in each corner. Entering one ends the episode, and pays 1 if the instruction meant it."""

    def __init__(self, wordings: str = "training") -> None:
        self._tasks = [(text, ROOMS[room]) for room, texts in WORDINGS[wordings].items() for text in texts.split(", ")]
        self.observation_space = spaces.Dict(
            instruction=spaces.Text(40, charset="abcdefghijklmnopqrstuvwxyz "),
            position=spaces.MultiDiscrete([SIZE, SIZE]),
        )
        self.action_space = spaces.Discrete(len(MOVES))

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[dict[str, Any], dict[str, Any]]:
        super().reset(seed=seed)
        self._instruction, self._goal = self._tasks[self.np_random.integers(len(self._tasks))]
        self._position, self._steps = self.np_random.integers(1, SIZE - 1, 2), 0
        return self._observe(), {}

    def step(self, action: int) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        self._position, self._steps = (self._position + MOVES[action]).clip(0, SIZE - 1), self._steps + 1
        place = tuple(self._position)
        return self._observe(), float(place == self._goal), place in ROOMS.values(), self._steps >= MAX_STEPS, {}

    def _observe(self) -> dict[str, Any]:
        return {"instruction": self._instruction, "position": self._position}


class Sentences(nn.Module):
    """Maps `input_ids` and `attention_mask` [B, L] to the mean of a language model's outputs, [B, H]."""

    def __init__(self, space: gymnasium.Space[Any], model: str = MODEL, pretrained: bool = True) -> None:
        from transformers import AutoConfig, AutoModel  # here, so that the simulators start without it

        super().__init__()
        if pretrained:
            self.model = AutoModel.from_pretrained(model)
        else:
            self.model = AutoModel.from_config(AutoConfig.from_pretrained(model))

    def forward(self, tokens: dict[str, Tensor]) -> Tensor:
        outputs, mask = self.model(**tokens).last_hidden_state, tokens["attention_mask"][..., None]
        return torch.nn.functional.normalize((outputs * mask).sum(1))
