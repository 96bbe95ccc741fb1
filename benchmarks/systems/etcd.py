"""etcd, which holds Patroni's leader lock."""

import json
import urllib.request

from benchmarks.systems import base
from benchmarks.systems.base import HOST


class Cluster(base.Cluster):
    @classmethod
    def describe(cls) -> tuple[str, str]:
        release = base.output_of("etcd", "--version").split()[2]
        return f"etcd {release}", "3 voters"

    def command(self, node: int) -> list[str]:
        client = f"http://{HOST}:{self.ports[node]}"
        peers = [f"http://{HOST}:{port}" for port in self.peer_ports]
        return [
            "etcd", f"--name=node{node}", f"--data-dir={self.data(node)}",
            f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peers[node]}", f"--initial-advertise-peer-urls={peers[node]}",
            f"--initial-cluster={','.join(f'node{n}={url}' for n, url in enumerate(peers))}",
        ]  # fmt: skip

    def find_leader(self) -> int | None:
        leader = None
        for port in self.ports:
            url = f"http://{HOST}:{port}/v3/maintenance/status"
            with urllib.request.urlopen(url, data=b"{}", timeout=5) as response:
                status = json.load(response)
            if status["leader"] == status["header"]["member_id"]:
                leader = port
        return leader
