"""Analysis of the shell command of an `exec:` sink."""
