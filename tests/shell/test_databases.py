"""Listing and switching databases at the prompt, against a real node."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.backup.tenants import populate, url_of
from tests.shell.conftest import CapturingShell
from tests.support.admin_cluster import AdminCluster
from tests.support.terminal import Terminal

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(180)]


def test_shell_names_and_switches_its_database(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 1) as nodes:
        populate(nodes)
        with closing(Terminal(url_of(nodes).replace(":root-password", ""))) as terminal:
            terminal.see("Password for root").type("root-password\r").prompted()
            terminal.enter("USE orders;").see("raftsql/orders>").see(" orders │ node 1")
            terminal.type("BEGIN;\r").see("raftsql/orders*>")

        admin = CapturingShell(url_of(nodes))
        tenant = CapturingShell(url_of(nodes, "orders-app", "orders"))
        with closing(admin.client.connection), closing(tenant.client.connection):
            assert "leaves out: billing, orders" in admin.type(f".backup '{tmp_path}/main.db'")
            assert "no such database" in admin.type(".use shop")
            admin.type(".use billing")
            assert "| billing |" in admin.type("SELECT * FROM t;")
            assert "| * | billing |" in admin.type(".databases")
            assert "database billing" in admin.type(".status")
            assert "a transaction is open" in admin.type("BEGIN;\n.use main")
            admin.client.connection.close()

            assert "only an admin of main" in tenant.type(".databases")
            assert "invalid user name or password" in tenant.type(".use billing")
            assert "| orders |" in tenant.type("SELECT * FROM t;")
