"""Destinations that store an offset with their data, so that redelivery is idempotent."""
