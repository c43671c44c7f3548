"""The campaign of maps: members, their faults, their callers, and the checks of what those saw."""
