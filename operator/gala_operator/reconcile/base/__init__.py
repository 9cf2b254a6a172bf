"""The inputs that every step of the decision shares: the context, conditions, and the diagnosis of pods and nodes."""
