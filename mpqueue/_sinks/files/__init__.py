"""A rotating text file that contains each item once, used by the file sink and by `logd`."""
