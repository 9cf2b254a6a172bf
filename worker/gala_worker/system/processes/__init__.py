"""Child processes: forking them, and ending their descendants."""
