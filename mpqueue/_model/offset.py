"""The Offset type, which identifies an item by its place in the order of a queue's puts."""

Offset = tuple[int, int]
"""The queue's epoch and an item's sequence number. Later items compare greater."""
