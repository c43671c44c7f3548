"""Loads: one caller makes a missing value, and the others wait for it."""
