"""Input and output formats of the command line."""
