"""A check that a loss ignores invalid transitions, the dummy steps of autoreset."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from gala_worker.algorithms.updates.losses import A2CLoss


def assert_dummies_do_not_matter(
    arguments: dict[str, Tensor], loss_of: Callable[[dict[str, Tensor]], A2CLoss], junk: float
) -> None:
    """Assert that `junk` in the invalid entries changes neither the loss nor its gradient."""
    expected = loss_of(arguments)
    corrupted = {
        name: tensor if name == "valid" else tensor.detach().masked_fill(~arguments["valid"], junk).requires_grad_()
        for name, tensor in arguments.items()
    }
    loss = loss_of(corrupted)
    assert [x.item() for x in loss] == [x.item() for x in expected]
    loss.total.backward()
    for name in ("log_prob", "values", "entropy"):
        gradient = corrupted[name].grad
        assert gradient is not None
        assert gradient[~arguments["valid"]].eq(0).all()
        assert gradient.isfinite().all()
