"""Hindsight replay: new goals for drawn steps, and the checks of a goal task."""
