"""Keys, values, durations and options: how they are checked, encoded and copied."""
