"""DBeaver's libSQL JDBC driver, from Maven Central, against a node with TLS and users."""

import shutil
import subprocess
from pathlib import Path

import pytest

import raftsql
from tests.support.ports import free_port
from tests.support.secure_cluster import PASSWORDS, Secured

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("mvn"), reason="Maven is not installed"),
]

POM = """\
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>test</groupId><artifactId>jdbc</artifactId><version>1</version>
  <dependencies>
    <dependency>
      <groupId>com.dbeaver.jdbc</groupId>
      <artifactId>com.dbeaver.jdbc.driver.libsql</artifactId>
      <version>1.0.6</version>
    </dependency>
  </dependencies>
</project>
"""

VALUES = {
    "version": raftsql.__version__,
    "inserted": "1",
    "updated": "1",
    "values": f"[{(1 << 63) - 1}, 3, null, 0.5]",
    "tables": "[item, orders, prices, secrets]",
    "columns": "[id, name, parent]",
    "key": "[id]",
    "indexes": "[by_name, sqlite_autoindex_item_1]",
    "references": "[orders]",
    "granted": "[7]",
    "prefixed": "[1]",
}
ERRORS = {
    "no password": "Authentication required",
    "wrong password": "Authentication required",
    "duplicate": "UNIQUE",
    "begin": "BEGIN",
    "not granted": "secrets",
}


def run(directory: Path, *command: str | Path) -> str:
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_driver_logs_in_lists_schema_and_runs_statements(tmp_path: Path) -> None:
    (tmp_path / "pom.xml").write_text(POM)
    run(tmp_path, "mvn", "--batch-mode", "--quiet", "dependency:copy-dependencies")
    address = f"127.0.0.1:{free_port()}"
    url = f"jdbc:dbeaver:libsql:https://{address}"
    cluster = Secured(tmp_path, 1, "--http", address, "--http-sql")
    try:
        cluster.start().with_users()
        run(
            tmp_path, "keytool", "-importcert", "-noprompt", "-file", cluster.clients.certificate,
            "-keystore", "trusted.p12", "-storepass", "changeit",
        )  # fmt: skip
        output = run(
            tmp_path, "java", "-classpath", "target/dependency/*",
            "-Djavax.net.ssl.trustStore=trusted.p12", "-Djavax.net.ssl.trustStorePassword=changeit",
            Path(__file__).with_name("JdbcClient.java"), url, f"{url}/db/main",
            *(f"{user}:{PASSWORDS[user]}" for user in ("root", "ann")),
        )  # fmt: skip
    finally:
        cluster.stop()
    results = dict(line.split(": ", 1) for line in output.splitlines())
    assert {name: results[name] for name in VALUES} == VALUES
    for name, keyword in ERRORS.items():
        assert results[name].startswith("error: "), name
        assert keyword in results[name], name
