"""The identity of the code and the data that make a run's steps, by which a later process recognises an edit."""
