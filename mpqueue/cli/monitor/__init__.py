"""Sampling and rendering for the `top`, `stats` and `doctor` subcommands."""
