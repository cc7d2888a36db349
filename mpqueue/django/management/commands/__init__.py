"""The management commands of the mpqueue.django application."""
