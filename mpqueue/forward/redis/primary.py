"""Connect to the Redis primary that a URL refers to, directly or through Sentinel or Redis Cluster.

The client library finds the primary, and the sink then keeps one connection to it. The library must
not reconnect by itself, because the sink has to check each server before writing to it.
"""

import os
import random
import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import combinations
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlencode

import redis
from redis import exceptions as errors
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode, NodesManager
from redis.connection import parse_url
from redis.crc import key_slot
from redis.retry import Retry
from redis.sentinel import Sentinel

from mpqueue.forward.background import Peers
from mpqueue.forward.listed import Reporter, combine
from mpqueue.forward.sink import LoginFailed, SinkChanged, SinkError, SinkRefused, SinkUnavailable
from mpqueue.forward.url import concealing, is_ambiguous, redacted, servers
from mpqueue.forward.watchdog import discard_on_close

Address = tuple[str, int]

FAILURES = (errors.RedisError, errors.RedisClusterException)
"""The base classes of the client's exceptions."""
IS_SENTINEL = "the server is a Redis sentinel; use redis+sentinel://HOST:PORT/MASTER_NAME"
IS_CLUSTER = "the server is a Redis Cluster node; use redis+cluster://HOST:PORT"

_OTHERS_ASKED = 2  # How many cluster nodes that the URL does not list are queried at a time.
_SLOT_KEYS_MAX = 100_000
# The errors that a wrong port, a wrong scheme or a missing client certificate can cause.
_NO_HANDSHAKE = (
    "^Connection closed by server|^Timeout (connecting|reading)|WRONG_VERSION_NUMBER"
    "|Connection reset by peer|Broken pipe|EOF occurred"
)
# Maps a pattern in the text of a TLS error to its remedy.
_TLS_REMEDIES = {
    r"^Error 2 connecting to \S+:\d+\.": (
        "check the paths in ssl_ca_certs, ssl_certfile and ssl_keyfile"
    ),
    r"\[SSL\] PEM lib": (
        "the client certificate or its key cannot be loaded. Check that ssl_certfile and "
        "ssl_keyfile name the certificate and its key in PEM format, and that ssl_password is "
        "correct if the key is encrypted"
    ),
    "KEY_(VALUES|TYPE)_MISMATCH|NO_CERTIFICATE_ASSIGNED": (
        "set ssl_keyfile to the key that belongs to the certificate in ssl_certfile"
    ),
    "CERTIFICATE_VERIFY_FAILED": (
        "check the server's certificate, and set ssl_ca_certs if a private CA issued it"
    ),
    "ALERT_(CERTIFICATE_REQUIRED|BAD_CERTIFICATE|UNKNOWN_CA)": (
        "set ssl_certfile and ssl_keyfile to a client certificate that the server trusts"
    ),
}
_CLUSTER_DOWN = (
    "the cluster is down because a slot has no primary; if no failover is in progress, run "
    "redis-cli --cluster check"
)
_OPTIONS = re.compile(
    r"(db|port|protocol|max_connections|health_check_interval)=\d{1,9}"
    r"|ssl_min_version=(0|76[89]|77[012])"  # The values of ssl.TLSVersion, or 0 for no limit.
    r"|socket_(timeout|connect_timeout|read_size)=(?=.*[1-9])\d{0,9}(\.\d*)?"
    r"|encoding=(?i:utf-?8|ascii|latin-?1)"
    r"|(host|username|password|client_name|lib_name|lib_version|socket_keepalive|retry_on_timeout"
    r"|(decode|legacy)_responses|encoding_errors|ssl_(?!min_version)\w+)=(?s:.*)"
)
"""The valid URL options. The client does not validate option values until it connects."""

_CLUSTER_ERRORS: dict[str, type[Exception]] = {
    "ASK": errors.AskError,
    "MOVED": errors.MovedError,
    "CLUSTERDOWN": errors.ClusterDownError,
    "TRYAGAIN": errors.TryAgainError,
}
_REFUSALS = ("NOAUTH", "WRONGPASS")
_DENIED = (errors.AuthenticationError, errors.AuthorizationError, errors.NoPermissionError)


class _View(NamedTuple):
    """What one sentinel reports."""

    # The names of all masters that the sentinel monitors. The other fields describe only the master
    # that the URL names.
    names: list[str]
    epoch: int = -1
    primary: Address = ("", 0)
    is_up: bool = False
    is_leaving: bool = False  # Whether a failover is about to replace `primary`.
    replicas: int = 0


class _Shard(NamedTuple):
    """What one Redis Cluster node reports about the servers for the stream's hash slot."""

    primary: Address
    replicas: int
    # The cluster's nodes that serve any hash slot, except replicas that have failed.
    nodes: list[Address]
    ids: frozenset[str] = frozenset()  # The IDs of all nodes, if CLUSTER NODES is permitted.

    def is_related(self, other: _Shard) -> bool:
        """Return whether the two reports describe the same cluster."""
        if self.ids and other.ids:
            return not self.ids.isdisjoint(other.ids)
        return not set(self.nodes).isdisjoint(other.nodes)


class Primary:
    """The server, Sentinel group or cluster that a URL refers to."""

    def __init__(self, url: str, timeout_s: float, warn: Callable[[str], object] = str) -> None:
        """Validate the URL without connecting, and raise ValueError if it is invalid."""
        listed = servers(url)
        parts = listed[0]
        self._url, place = url, redacted(url)
        # The client ignores the host in a socket's URL. That text can be a password without its @.
        shown = re.sub(r"(?<=^redis\+unix://)[^/]*", "", place)
        self.name = parts.scheme if is_ambiguous(url) else shown.rstrip()
        scheme, _, self.topology = parts.scheme.partition("+")
        query, path = parse_qsl(parts.query), parts.path
        selectors = sorted(pair for pair in query if pair[0] in ("db", "host", "port"))
        self.address = f"{place}?{urlencode(selectors)}" if selectors else place
        self._master_name = ""
        self._sentinel_login: dict[str, str] = {}
        if self.topology == "sentinel":
            master_name, _, database = path.strip("/").partition("/")
            self._master_name, path = unquote(master_name), f"/{database}"
            if not master_name:
                raise ValueError(
                    "the sentinel URL has no master name; add the master name, as in "
                    f"{parts.scheme}://HOST/NAME"
                )
            for option in ("username", "password"):
                if value := dict(query).get(f"sentinel_{option}"):
                    self._sentinel_login[option] = value
                    query = [pair for pair in query if pair[0] != f"sentinel_{option}"]
        if self.topology == "unix":
            scheme = "unix"
        elif not (path.strip("/") or "0").isdecimal():
            raise ValueError("the database must be a number, as in redis://HOST/0")
        for number, text in enumerate(parts.query.split("&"), 1):
            if any(
                pair in query and not _OPTIONS.fullmatch("=".join(pair)) for pair in parse_qsl(text)
            ):
                raise ValueError(
                    f"option number {number} in the URL's query string is unknown or has a bad "
                    "value; correct or remove it"
                )
        database = "" if scheme == "unix" else path.strip("/")
        _check_selectors(selectors, db=database, host=parts.hostname, port=parts.port)
        first = f"{scheme}://{parts.netloc}{path}?{urlencode(query)}"
        self._settings: dict[str, Any] = {
            "socket_timeout": timeout_s,
            "socket_connect_timeout": timeout_s,
            **parse_url(first),  # type: ignore[no-untyped-call]
            # Disable redis-py's retries. A failed write may have been stored, so the forwarder must
            # read the sink offset before it retries.
            "retry": Retry(NoBackoff(), 0),
            "decode_responses": False,  # XINFO returns binary bodies.
            # Redis 5 lacks RESP3. With RESP3, the client also reconnects by itself after a
            # maintenance notification, and some versions fail on Unix sockets or with Sentinel.
            "protocol": 2,
        }
        if "ssl_certfile" in self._settings:
            self._settings.setdefault("ssl_password", "")  # Otherwise, OpenSSL would prompt for it.
        elif "ssl_keyfile" in self._settings:
            raise ValueError(
                "the URL has ssl_keyfile but no client certificate; add ssl_certfile=FILE, or "
                "remove ssl_keyfile"
            )
        try:
            # Creating a connection object validates the settings, but does not connect.
            redis.ConnectionPool(**self._settings).make_connection()
        except TypeError, errors.RedisError:
            raise ValueError(
                "the Redis client rejects the URL's options; check their names and values, and use "
                "ssl_ options only with rediss://"
            ) from None
        if self.topology == "cluster" and self._settings.get("db"):
            raise ValueError("Redis Cluster has only database 0; remove the number")
        if len(listed) > 1 and self.topology not in ("sentinel", "cluster"):
            raise ValueError(
                "a list of hosts requires redis+sentinel://HOSTS/MASTER_NAME or "
                "redis+cluster://HOSTS"
            )
        port = 26379 if self.topology == "sentinel" else 6379
        self._listed = [(each.hostname or "localhost", each.port or port) for each in listed]
        self.reached = False  # Whether a primary has ever answered.
        self.replicas = 0  # The number of replicas that the sentinels or the cluster list.
        # The cluster node's report (see `_Shard`) in which the last connect() found the primary.
        self._shard = _Shard(("", 0), 0, [])
        # The (address, slot) of each node in the URL that has not answered yet. It is unknown
        # whether those nodes belong to the same cluster.
        self._unchecked: list[tuple[Address, int]] = []
        self._elected: Address = ("", 0)  # The primary that the sentinels named at connect().
        self.timeout_s: float = self._settings["socket_timeout"]  # The URL can set its own timeout.
        self._sentinels = Peers(self._ask_sentinel, self.timeout_s)
        self._groups = Peers(self._list_group, self.timeout_s)
        self._nodes = Peers(self._ask_node, self.timeout_s)
        self._importers = Peers(self._has_imported, self.timeout_s)
        self._reporter = Reporter(url, self.name, warn)
        self.unverified: list[str] = []  # Describes the sentinels or nodes that gave no report.

    def connect(self, key: str) -> Any:
        """Return a client with a single connection to the current primary for `key`."""
        with concealing(self._url):
            try:
                return self._connect(key)
            except FAILURES as error:
                raise sink_error(error, self.reached, key) from None

    def _connect(self, key: str) -> Any:
        settings = dict(self._settings)
        if self.topology == "sentinel":
            settings["host"], settings["port"] = self._elected = self._ask_sentinels()
        elif self.topology == "cluster":
            settings["host"], settings["port"] = self._ask_cluster(key)
        pool = redis.ConnectionPool(**settings)
        return redis.Redis(connection_pool=pool, single_connection_client=True)

    @staticmethod
    @contextmanager
    def writing(connection: Any, seconds: float) -> Iterator[None]:
        """Give a connection the timeout `seconds` for the duration of a `with` block.

        If the block raises, closing the connection discards any data that has not been sent yet.
        """
        # Use the private attribute `_sock`, because the client offers no way to set socket options.
        if (sock := connection._sock) is None:
            yield
            return
        sock.settimeout(seconds)
        discard_on_close(sock)
        try:
            yield
            discard_on_close(sock, enable=False)
        finally:
            with suppress(OSError):  # The client closes the socket after an error.
                sock.settimeout(connection.socket_timeout)

    def check_elected(self) -> None:
        """Raise if the connected server may be the wrong one to write to.

        - With Sentinel, the sentinels must still report it as the primary. A primary that is cut
          off from them keeps accepting writes after they have promoted another server. Those writes
          are discarded when it rejoins as a replica.
        - With Redis Cluster, a node that is cut off rejects writes by itself. This method only asks
          the URL's nodes that have not answered yet, and raises if one is in another cluster.
        """
        if self._unchecked:
            self._check_one_cluster(self._nodes.ask(self._unchecked), self._shard)
        if self.topology != "sentinel":
            return
        if (found := self._ask_sentinels()) != self._elected:
            raise SinkChanged(f"the sentinels have made {found[0]}:{found[1]} the primary")

    def check_not_migrating(self, key: str) -> None:
        """Raise if an unfinished migration has moved the missing `key` to another cluster node.

        The key's former node normally redirects clients to the new node. After a failover, however,
        the promoted replica does not know of the migration, and simply reports the key as missing.
        A node that does not answer is ignored, so that a dead node cannot prevent a resend.
        """
        answers = self._importers.ask([(each, key.encode()) for each in self._shard.nodes])
        for ((host, port), _), found in answers.items():
            if found is True:
                raise SinkUnavailable(
                    f"an interrupted slot migration has left the stream on {host}:{port}; on that "
                    f"node, run CLUSTER SETSLOT {key_slot(key.encode())} NODE with the ID of the "
                    "slot's current primary, and then run redis-cli --cluster fix with the "
                    "option --cluster-search-multiple-owners"
                )

    def _has_imported(self, request: tuple[Address, bytes]) -> bool:
        """Return whether a slot migration has left a key on a given cluster node.

        That is the case if the node is a primary and stores the key, but does not own the key's
        hash slot. `request` has the node's address and the key.
        """
        (host, port), key = request
        pool = redis.ConnectionPool(**{**self._settings, "host": host, "port": port})
        run: Any = redis.Redis(connection_pool=pool).execute_command
        try:
            slot, lines = key_slot(key), os.fsdecode(run("CLUSTER", "NODES")).splitlines()
            own = [line.split() for line in lines if " myself,master" in line]
            if not own or _owns(own[0], slot):
                return False
            # List the slot's keys, because a node that considers the cluster down rejects EXISTS,
            # even after ASKING.
            return key in run("CLUSTER", "GETKEYSINSLOT", slot, _SLOT_KEYS_MAX)
        finally:
            pool.disconnect()

    def _discovery_settings(self) -> dict[str, Any]:
        """Return the connection settings that also apply to sentinels and other cluster nodes."""
        shared = ("socket_timeout", "socket_connect_timeout", "ssl_", "protocol", "retry")
        settings = {key: value for key, value in self._settings.items() if key.startswith(shared)}
        settings.pop("retry_on_timeout", None)
        return {**settings, "ssl": self._settings.get("connection_class") is redis.SSLConnection}

    def _sentinel_client(self, address: Address) -> Any:
        settings = {**self._discovery_settings(), **self._sentinel_login}
        return Sentinel([address], sentinel_kwargs=settings)

    def _list_group(self, address: Address) -> set[object]:
        """Return the replicas' addresses and the sentinels' IDs, according to one sentinel.

        `_check_one_group()` uses them to tell whether two sentinels monitor the same servers.
        """
        with closing(self._sentinel_client(address).sentinels[0]) as sentinel:
            replicas = sentinel.sentinel_slaves(self._master_name)
            found: set[object] = {(each["ip"], each["port"]) for each in replicas}
            with suppress(errors.ResponseError):  # MYID requires Redis 6.2.
                found |= {each["runid"] for each in sentinel.sentinel_sentinels(self._master_name)}
                found.add(os.fsdecode(sentinel.execute_command("SENTINEL", "MYID")))
            return found

    def _check_one_group(self, views: dict[Address, _View]) -> None:
        """Raise if the URL's sentinels seem to monitor unrelated groups of servers.

        `views` maps each sentinel's address to its report. Two sentinels may name different
        primaries, as during a failover, but they must then have a server or sentinel in common.
        """
        if len({view.primary for view in views.values()}) < 2:
            return
        groups = self._groups.ask(list(views))
        for (one, first), (other, second) in combinations(views.items(), 2):
            if first.primary == second.primary:
                continue
            problem = (
                f"the sentinels {_show(one)} and {_show(other)} name different primaries for "
                f"{self._master_name!r} ({_show(first.primary)} and {_show(second.primary)})"
            )
            ours, theirs = groups.get(one), groups.get(other)
            if not (isinstance(ours, set) and isinstance(theirs, set)):
                raise SinkUnavailable(
                    f"{problem}, and at least one of these sentinels did not list the replicas. If "
                    "this error persists, permit SENTINEL SLAVES, and check that the URL lists "
                    "only the sentinels of one group"
                )
            if not {first.primary, *ours} & {second.primary, *theirs}:
                # If a primary is down, its sentinel may just have an outdated address, so retry.
                raise (SinkRefused if first.is_up and second.is_up else SinkUnavailable)(
                    f"{problem} and monitor unrelated servers, so the items could be split between "
                    "them; list only the sentinels of one group"
                )

    def _ask_sentinel(self, address: Address) -> _View:
        name, group = self._master_name, self._sentinel_client(address)
        with closing(group.sentinels[0]) as sentinel:
            masters = sentinel.sentinel_masters()
            if name not in masters:
                return _View(list(masters))
            # The sentinel that leads a failover keeps listing the old primary in SENTINEL MASTERS
            # until the failover ends. This command already returns the new one.
            host, port = sentinel.execute_command("SENTINEL GET-MASTER-ADDR-BY-NAME", name)
        state, primary = masters[name], (os.fsdecode(host), int(port))
        is_up = group.check_master_state(state, name)
        # Decide whether a failover is under way. Ignore the failover state wait_start if the
        # primary appears to be down. A sentinel that is cut off from the others also sees the
        # primary as down and enters that state, but is never elected to carry out a failover.
        elected = state.get("failover-state", "wait_start") != "wait_start"
        planned = is_up and "failover_in_progress" in state["flags"]
        is_leaving = (elected or planned) and primary == (state["ip"], state["port"])
        epoch, replicas = state["config-epoch"], state["num-slaves"]
        return _View(list(masters), epoch, primary, is_up, is_leaving, replicas)

    def _ask_sentinels(self) -> Address:
        """Ask all sentinels for the primary, and trust the one with the newest configuration."""
        name = self._master_name
        results = self._sentinels.ask(
            self._listed, lambda result: isinstance(result, _View) and name in result.names
        )
        failures = {
            _show(at): _sentinel_error(_show(at), result, self.reached)
            for at, result in results.items()
            if isinstance(result, Exception)
        }
        silent = [at for at in self._listed if not isinstance(results.get(at), _View)]
        self._report("names the same primary as the other sentinels", silent, failures)
        views = [result for result in results.values() if isinstance(result, _View)]
        if any(view.is_up for view in views):
            self._check_one_group(
                {at: v for at, v in results.items() if isinstance(v, _View) and name in v.names}
            )
            newest = max(views, key=lambda view: (view.epoch, view.is_leaving, view.is_up))
            if newest.is_leaving:
                raise SinkUnavailable(
                    f"the sentinels are replacing the primary of {name!r}; wait until the failover "
                    "has finished"
                )
            self.replicas = newest.replicas
            return newest.primary
        names = {each for view in views for each in view.names}
        if name in names:
            raise SinkUnavailable(
                f"the sentinels report that the primary of {name!r} is down, and have not yet "
                "promoted a replica"
            )
        unknown = SinkRefused(
            f"the sentinels do not monitor a master named {name!r}; use one of the names that "
            f"they monitor: {', '.join(sorted(names)) or '(none)'}"
        )
        answered = {_show(at): unknown for at, each in results.items() if isinstance(each, _View)}
        with concealing(self._url):
            raise combine(answered | failures, "no sentinel can be reached", self.reached)

    def _report(self, question: str, servers: list[Address], failed: dict[str, SinkError]) -> None:
        """Set `unverified` to one phrase for each of the `servers` that gave no report.

        `question` is what could not be checked, such as "belongs to the same cluster". `failed`
        maps a server's "host:port" to its error.
        """
        describe = self._reporter.describe
        self.unverified = [describe(question, at, failed.get(at)) for at in map(_show, servers)]

    def _node_errors(
        self, results: dict[tuple[Address, int], _Shard | Exception]
    ) -> dict[str, SinkError]:
        """Return the error of each cluster node whose request has failed."""
        return {
            # redis-py raises IndexError if no node serves the stream's hash slot.
            _show(at): SinkUnavailable(_CLUSTER_DOWN)
            if isinstance(error, IndexError)
            else sink_error(error, self.reached)
            for (at, _), error in results.items()
            if isinstance(error, Exception)
        }

    def _ask_node(self, request: tuple[Address, int]) -> _Shard:
        address, slot = request
        settings = self._discovery_settings()
        settings.update({name: self._settings.get(name) for name in ("username", "password")})
        del settings["retry"]  # NodesManager does not retry, and some versions reject this option.
        # Use NodesManager, because RedisCluster() would also connect to the cluster's first shard,
        # and would fail if that shard is down.
        nodes = [ClusterNode(*address)]  # type: ignore[no-untyped-call]
        cluster: Any = NodesManager(nodes, require_full_coverage=False, **settings)
        with closing(cluster):
            known = [(node.host, node.port) for node in cluster.nodes_cache.values()]
            owner = cluster.get_node_from_slot(slot)
            shard = _Shard((owner.host, owner.port), len(cluster.slots_cache[slot]) - 1, known)
            with suppress(errors.ResponseError), closing(nodes[0].redis_connection) as client:
                lines = client.execute_command("CLUSTER", "NODES")
                return _with_members(shard, os.fsdecode(lines), slot)
            return shard

    def _check_one_cluster(
        self, results: dict[tuple[Address, int], _Shard | Exception], *accepted: _Shard
    ) -> list[_Shard]:
        """Return the reports of the URL's nodes, or raise if they describe different clusters.

        `results` maps each (address, slot) that was asked to the node's report or error. `accepted`
        has earlier reports, which must describe the same cluster as the new ones. The nodes that
        have answered are removed from `_unchecked` and `unverified`.
        """
        answers = {at: each for (at, _), each in results.items() if isinstance(each, _Shard)}
        listed = [(at, each) for at, each in answers.items() if at in self._listed]
        connected = [(each.primary, each) for each in accepted]
        for (one, first), (other, second) in combinations(connected + listed, 2):
            if not first.is_related(second):
                # Without node IDs, the reports were compared by address. One of them may just have
                # outdated addresses, so make the forwarder retry in that case.
                raise (SinkRefused if first.ids and second.ids else SinkUnavailable)(
                    f"the nodes {_show(one)} and {_show(other)} are not in one Redis cluster, so "
                    "the items could be split between them; list only the nodes of one cluster"
                )
        self._unchecked = [each for each in self._unchecked if each[0] not in answers]
        silent = [at for at, _ in self._unchecked]
        self._report("belongs to the same cluster", silent, self._node_errors(results))
        return [each for _, each in listed]

    def _ask_cluster(self, key: str) -> Address:
        """Ask the listed nodes and a few others for the primary, and return the most common answer.

        One node is not enough, because an isolated node either does not answer or is out of date.
        """
        slot = key_slot(key.encode())
        self._unchecked = [(each, slot) for each in dict.fromkeys(self._listed)]
        others = [(each, slot) for each in self._shard.nodes if each not in self._listed]
        random.shuffle(others)
        failures: dict[str, SinkError] = {}
        chosen = self._unchecked
        while chosen or others:
            chosen, others = chosen + others[:_OTHERS_ASKED], others[_OTHERS_ASKED:]
            answers = self._nodes.ask(chosen, lambda result: isinstance(result, _Shard))
            # Use a report only if it describes the same cluster as the URL's nodes do. If none of
            # the URL's nodes answered, compare it with the report from the last connection instead.
            # Another cluster may have taken over the address of a node that is not in the URL.
            trusted = self._check_one_cluster(answers) or [self._shard]
            chosen, results = [], answers.values()
            if shards := [r for r in results if isinstance(r, _Shard) and r.is_related(trusted[0])]:
                votes = [shard.primary for shard in shards]
                self._shard = max(shards, key=lambda shard: votes.count(shard.primary))
                self.replicas = self._shard.replicas
                return self._shard.primary
            for error in results:
                if isinstance(error, Exception) and not isinstance(error, (IndexError, *FAILURES)):
                    raise error
            failures |= self._node_errors(answers)
        summary = "no cluster node reported which primary stores the stream"
        raise combine(failures, summary, self.reached)


def _show(address: Address) -> str:
    return f"{address[0]}:{address[1]}"


def _owns(fields: list[str], slot: int) -> bool:
    """Return whether the node that a line of CLUSTER NODES describes owns a slot."""
    ranges = (each.split("-") for each in fields[8:] if "[" not in each)
    return any(int(each[0]) <= slot <= int(each[-1]) for each in ranges)


def _with_members(shard: _Shard, nodes: str, slot: int) -> _Shard:
    """Return `shard` with the node IDs and replica count from `nodes`, a CLUSTER NODES reply.

    Unlike the list of slots, that reply includes the replicas that are marked as failed.
    """
    lines = [line.split() for line in nodes.splitlines() if line]
    owners = {fields[0] for fields in lines if _owns(fields, slot)}
    replicas = max(shard.replicas, sum(fields[3] in owners for fields in lines))
    return shard._replace(replicas=replicas, ids=frozenset(fields[0] for fields in lines))


def _sentinel_error(address: str, error: Exception, reached: bool) -> SinkError:
    if isinstance(error, _DENIED):
        return LoginFailed(
            f"the sentinel {address} denied access; check the URL's options sentinel_password and "
            "sentinel_username, which are separate from the credentials for the primary. Also "
            "check that the address is that of a sentinel, whose default port is 26379"
        )
    if re.match("unknown command .sentinel", str(error), re.IGNORECASE):
        return SinkRefused(
            f"the server {address} is not a sentinel; list the sentinels, whose default port is "
            "26379, or use redis://HOST:PORT"
        )
    return sink_error(error, reached)


def _check_selectors(options: list[tuple[str, str]], **given: str | int | None) -> None:
    """Raise ValueError if a URL has two different values for its database, host or port.

    `options` has the values from the query string, and `given` those from the rest of the URL.
    """
    for name, own in given.items():
        values = [str(own or ""), *(value for key, value in options if key == name)]
        if len({int(each) if each.isdecimal() else each.lower() for each in values if each}) > 1:
            what = "database" if name == "db" else name
            raise ValueError(f"the URL names more than one {what}; remove the option {name}=")


def rename_command(key: str) -> str:
    """Return the command with which an operator can rename a stream to have its items resent."""
    # The braces keep the new key in the same cluster slot as the old one. Use RENAMENX, because
    # RENAME could overwrite a stream that was renamed for an earlier resend.
    return f"RENAMENX {key} {{{key}}}.old"


def sink_error(error: BaseException, reached: bool, key: str = "the stream's key") -> SinkError:
    """Translate a redis-py exception. `reached` is true if the URL has worked before."""
    if isinstance(error, errors.RedisClusterException) and error.__cause__:
        error = error.__cause__
    # The reply to an unknown command repeats its arguments, which can include the password.
    text = " ".join(str(error).split()).partition(", with args beginning")[0]
    text = re.sub(r" script: \w+, on @user_script.*|^Error running .*script: ?\d+: -?", "", text)
    if text.startswith("NOREPLICAS"):
        return SinkUnavailable(
            "the primary rejects writes because it has fewer working replicas than "
            "min-replicas-to-write; start a replica or lower that setting"
        )
    if "used memory > 'maxmemory'" in text:
        return SinkUnavailable(
            "the server rejects writes because it has reached maxmemory (OOM); trim the entries "
            "that readers have processed, or raise that setting"
        )
    if text.startswith("WRONGTYPE"):
        return SinkRefused(
            f"another program has stored a value that is not a stream at {key} (WRONGTYPE); run "
            f"{rename_command(key)} or delete that key, and run the forwarder again to resend the "
            "acked items"
        )
    if text.startswith("Authentication required"):
        return LoginFailed("the server requires a password; add :PASSWORD@ before the URL's host")
    if isinstance(error, errors.AuthenticationError):
        return LoginFailed(f"{text.rstrip('.')}; check the user name and password in the URL")
    if "ACL failure" in text or "The user executing the script" in text:
        # Some versions of Redis do not name the command that a script was denied.
        return SinkRefused(f"{text.rstrip('.')}; permit XADD, EXISTS and XINFO STREAM for {key}")
    if isinstance(error, errors.NoPermissionError):
        return SinkRefused(
            f"{text.rstrip('.')}; use ACL SETUSER to permit the command and the keys mpq:* and "
            "mpq-omitted:*, or put another user in the URL"
        )
    if isinstance(error, _DENIED) or text.startswith(_REFUSALS):
        return SinkRefused(text)
    if text.startswith("DB index"):  # A Valkey cluster also gives this reply.
        return SinkRefused(
            f"{text}; correct the URL's database number, or use redis+cluster:// for a cluster"
        )
    if "SELECT is not allowed in cluster mode" in text:
        return SinkRefused(IS_CLUSTER)
    if re.match("unknown command .select", text, re.IGNORECASE):
        return SinkRefused(IS_SENTINEL)
    if "Cluster mode is not enabled" in text:
        return SinkRefused(
            "the server is not a Redis Cluster node, or the user may not run CLUSTER SLOTS; use "
            "redis:// for a single server and redis+sentinel:// for a sentinel"
        )
    if isinstance(error, errors.InvalidResponse):
        return SinkRefused("the server does not use the Redis protocol; check the URL's port")
    code, _, details = text.partition(" ")
    # Look up cluster errors by code, because redis-py 5 raises them as plain ResponseErrors.
    if kind := _CLUSTER_ERRORS.get(code):
        error = kind(details)
    if isinstance(error, errors.MovedError):
        return SinkUnavailable(
            f"Redis Cluster has moved the stream's slot to {error.host}:{error.port}; the next "
            "attempt looks up the slot's primary again"
        )
    if isinstance(error, (errors.AskError, errors.TryAgainError)):
        target = f" to {error.host}:{error.port}" if isinstance(error, errors.AskError) else ""
        return SinkUnavailable(
            f"Redis Cluster is migrating the stream's slot{target}; if the migration was "
            "interrupted, run redis-cli --cluster fix"
        )
    if isinstance(error, (errors.ClusterDownError, errors.SlotNotCoveredError)):
        return SinkUnavailable(_CLUSTER_DOWN)
    for pattern, remedy in _TLS_REMEDIES.items():
        if re.search(pattern, text):
            return SinkUnavailable(f"{text.rstrip('.')}; {remedy}")
    if not reached and re.search(_NO_HANDSHAKE, text):
        return SinkUnavailable(
            f"{text.rstrip('.')}; check that the server is running, that the URL has a Redis port, "
            "and that the scheme is rediss for a TLS port and redis for any other. If the server "
            "requires a client certificate, also check ssl_certfile and ssl_keyfile"
        )
    return SinkUnavailable(text)
