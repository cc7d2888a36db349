"""The queue and consumer classes, built on the C extension."""
