"""The Redis sink. The module `sink` implements it and describes its design."""
