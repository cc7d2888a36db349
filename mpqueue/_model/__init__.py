"""Data structures and decision logic: the file layout, options, statistics and forwarder state."""
