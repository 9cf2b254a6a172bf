"""The local update rules, A2C and PPO, with their targets, losses and gradients."""
