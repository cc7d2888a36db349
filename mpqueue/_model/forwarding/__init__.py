"""The decisions of `forward` and `logd` about what a sink has stored.

- `ledger` states the invariant, and records which items were sent.
- `reconciliation` compares the ledger with a sink, and decides how to continue.
- `questions` decides whether the option --acked lets the forwarder continue after a possible loss.
- `destination` decides where to resume after the address, the name or the UUID has changed.
- `bases` tracks the records that were sent before such a change.
- `originals` tracks the records that were sent after the backup of a restored queue.
- `omissions` describes the items that a sink lacks although it has later ones.
- `messages` has the texts for refusals and losses.

Those modules perform no I/O. `forward_file` encodes and reads the file that stores their state.
"""
