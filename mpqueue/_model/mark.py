"""The position of an item in the history of a queue."""

Mark = tuple[int, int]
"""An epoch and a sequence number. Later items compare greater. Sinks store this as their offset."""
