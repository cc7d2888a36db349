"""Plain data: the file layout, options and statistics."""
