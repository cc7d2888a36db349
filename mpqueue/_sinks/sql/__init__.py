"""SQLite and PostgreSQL support for the inbox, the outbox and the PostgreSQL sink."""
