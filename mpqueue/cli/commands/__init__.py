"""One module or package per subcommand."""
