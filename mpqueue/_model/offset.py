"""The position of an item in the history of a queue."""

Offset = tuple[int, int]
"""An epoch and a sequence number. Later items compare greater."""
