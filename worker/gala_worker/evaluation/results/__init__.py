"""The results of an evaluation: its episodes' outcomes, their summary, and its progress."""
