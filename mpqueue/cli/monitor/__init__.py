"""Sampling and rendering for `mpqueue top` and `mpqueue stats`."""
