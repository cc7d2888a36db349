"""Small helpers that the other layers share. None of them opens a queue."""
