"""Find a primary's replicas in the result of its INFO command."""

from contextlib import suppress
from typing import Any

from redis.exceptions import ResponseError


def links(info: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the fields that INFO lists for each connected replica, such as its `offset`."""
    return [value for value in info.values() if isinstance(value, dict) and "offset" in value]


def count(client: Any, info: dict[str, Any]) -> int:
    """Return the number of connected replicas. If it is 0 but one may be offline, return 1.

    A replication backlog without a connected replica suggests that a replica has disconnected.
    However, a backup with `redis-cli --rdb` or an atomic slot migration also leaves a backlog. INFO
    commandstats tells these cases apart, because only replicas use the command PSYNC.
    """
    found: int = info.get("connected_slaves") or info.get("repl_backlog_active", 0)
    # If this server was promoted, count its former primary as a replica even while that is offline.
    promoted = info.get("second_repl_offset") != -1
    if found and not promoted and not any(link["offset"] for link in links(info)):
        with suppress(ResponseError):
            commands = client.info("commandstats")
            copied = "cmdstat_sync" in commands or "cmdstat_cluster|syncslots" in commands
            if copied and "cmdstat_psync" not in commands:
                return 0
    return found
