"""Argument parsing, output and process handling shared by the subcommands."""
