"""GALA-MB's update rule: it fits a model to stored steps, and improves the policy by gradients through that model."""
