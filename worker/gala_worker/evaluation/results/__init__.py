"""What an evaluation gives: its episodes' outcomes, their summary, and its progress."""
