"""The NATS JetStream sink. The module `sink` implements it and describes its design."""
