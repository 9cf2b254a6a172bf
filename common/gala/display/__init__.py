"""Terminal output of a run: the console and the table of learners."""
