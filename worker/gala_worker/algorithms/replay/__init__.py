"""GALA-SAC's local learner: its replay buffer, its gradient step, and the pace of both."""
