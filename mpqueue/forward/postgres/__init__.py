"""The PostgreSQL sink. The module `sink` implements it and describes its design."""
