"""`SqlSessions`, which opens the SQL sessions of one node."""

from time import monotonic
from typing import Final

from raftsql.auth.authenticator import Caller
from raftsql.limits.quota import Quota
from raftsql.session.client_service import ClientService
from raftsql.session.idempotency import bind_key
from raftsql.session.loopback import LoopbackCluster
from raftsql.session.sql.limits import MemoryCharge
from raftsql.session.sql.session import SqlSession
from raftsql.session.sql.statements import Parser
from raftsql.session.sql.store import SqlSessionStore
from raftsql.sql.access import Role
from raftsql.util.jobs import Jobs

SWEEP_SECONDS: Final = 1.0


class SqlSessions:
    """Opens sessions for authenticated callers. `caller` is None if the cluster has no users."""

    def __init__(self, clients: ClientService) -> None:
        self.store = SqlSessionStore(monotonic)
        self._clients = clients
        self._clusters: dict[tuple[Caller | None, str], LoopbackCluster] = {}
        """The in-process client that a caller's sessions on one API share."""

    def open(self, caller: Caller | None, api: str, key: bytes | None = None) -> SqlSession:
        """Open a session. `api` is the name to show in logs.

        A session with an idempotency key must be used for a single write. Raises SqlSessionError if
        the caller's quota is used up, and CallRejected if the key is invalid.
        """
        if key is not None:
            cluster = LoopbackCluster(self._clients, caller, api)
            bind_key(cluster, key)
        elif (caller, api) in self._clusters:
            cluster = self._clusters[caller, api]
        else:
            cluster = self._clusters[caller, api] = LoopbackCluster(self._clients, caller, api)
            cluster.use()  # Keep the client open between sessions.
        quota = self.quota(caller)
        return SqlSession(cluster, self.parser(caller), quota, owns_cluster=key is not None)

    def quota(self, caller: Caller | None) -> Quota:
        return self._clients.quotas.of(caller)

    def parser(self, caller: Caller | None) -> Parser:
        return Parser(self.quota(caller))

    def memory_charge(self, caller: Caller | None) -> MemoryCharge:
        """Return an empty `MemoryCharge`, to which an API adds a request and its response."""
        return MemoryCharge(self.quota(caller))

    def start(self, jobs: Jobs) -> None:
        jobs.repeat("sql_session_expiry", self._sweep, SWEEP_SECONDS)

    async def _sweep(self) -> None:
        """Close idle sessions, and the clients of removed or changed users."""
        has_role = self._clients.authenticator.has_role
        await self.store.expire()
        for key in [key for key in self._clusters if not has_role(key[0], Role.NONE)]:
            await self._clusters.pop(key).close()

    async def close(self) -> None:
        await self.store.close()
        while self._clusters:
            await self._clusters.popitem()[1].close()
