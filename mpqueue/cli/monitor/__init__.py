"""Sampling and rendering for the `top` and `stats` subcommands."""
