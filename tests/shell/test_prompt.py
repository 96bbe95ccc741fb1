"""The interactive prompt, running in a pseudo-terminal against a fake cluster."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.shell.fake import COPY, ShellServer
from tests.support.terminal import Terminal

pytestmark = pytest.mark.e2e

CTRL_C, CTRL_D, CTRL_R, TAB, ESCAPE = "\x03", "\x04", "\x12", "\t", "\x1b"
UP, LEFT = "\x1b[A", "\x1b[D"

Open = Callable[..., Terminal]


@pytest.fixture
def open_terminal() -> Iterator[Open]:
    terminals: list[Terminal] = []

    def opened(*arguments: str, **options: Any) -> Terminal:
        terminals.append(Terminal(*arguments, **options))
        return terminals[-1].prompted()

    yield opened
    for terminal in terminals:
        terminal.close()


def test_multiline_statement_runs_when_complete(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url)
    terminal.enter("SELECT 40").see("...")
    terminal.enter("+ 2 AS answer;").see("│     42 │").see("1 row (")


def test_ctrl_d_exits(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url)
    terminal.type(CTRL_D)
    assert terminal.end() == 0


def test_quit_exits(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url)
    terminal.enter(".quit")
    assert terminal.end() == 0


def test_accepts_psql_and_mysql_aliases(server: ShellServer, open_terminal: Open) -> None:
    server.call(_run(server, "CREATE TABLE customers(identity INTEGER, surname TEXT)"))
    terminal = open_terminal(server.url, lines=80)
    terminal.enter("show tables").see("│ customers │")
    terminal.enter("\\d customers").see("│ identity │")
    terminal.enter("help").see(".help COMMAND for details")
    terminal.enter("exit")
    assert terminal.end() == 0


def test_unknown_backslash_command_names_ours(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url, columns=120)
    terminal.enter("\\x").see(".mode vertical")
    terminal.enter("\\d+ customers").see(".describe TABLE")
    terminal.enter("\\watch 1").see("did you mean .watch?")
    terminal.enter("\\nonsense").see("try .help")


def test_asks_before_destructive_statement(server: ShellServer, open_terminal: Open) -> None:
    server.call(_run(server, "CREATE TABLE t AS SELECT 1 AS a UNION SELECT 2 UNION SELECT 3"))
    terminal = open_terminal(server.url, lines=80, columns=120)
    terminal.enter("INSERT INTO t VALUES (4); DROP TABLE t;").see("permanent. Continue? [y/N]")
    terminal.type("\r").see("nothing was changed").prompted()
    terminal.enter("DELETE FROM t WHERE a = 1;").see("1 row changed").prompted()
    terminal.enter("DELETE FROM t;").see("every row. Continue? [y/N]")
    terminal.type("y\r").see("2 rows changed")


def test_unmarked_paste_is_not_asked(server: ShellServer, open_terminal: Open) -> None:
    server.call(_run(server, "CREATE TABLE t AS SELECT 1 AS a"))
    terminal = open_terminal(server.url, lines=80, columns=120)
    terminal.type("BEGIN;\rDELETE FROM t;\rINSERT INTO t VALUES (41);\rCOMMIT;\r")
    terminal.type("SELECT sum(a) + 1 AS answer FROM t;\r").see("│     42 │").prompted()
    terminal.enter("DELETE FROM t;").see("[y/N]")


@pytest.mark.parametrize(
    "keys",
    [
        "\x1b[200~DELETE FROM t;\rSELECT 1;\r\x1b[201~\r",
        "DELETE FROM t;\r\n",
        f"DELETE FROM t;\r{LEFT}",
        "DELETE FROM t;\rn\r",
    ],
    ids=["bracketed paste", "blank line", "escape sequence", "early answer"],
)
def test_asks_if_no_text_follows(server: ShellServer, open_terminal: Open, keys: str) -> None:
    server.call(_run(server, "CREATE TABLE t(a)"))
    open_terminal(server.url, columns=120).type(keys).see("[y/N]")


def test_ctrl_c_at_question_keeps_transaction(server: ShellServer, open_terminal: Open) -> None:
    server.call(_run(server, "CREATE TABLE t(a)"))
    terminal = open_terminal(server.url, lines=80, columns=120)
    terminal.enter("BEGIN; INSERT INTO t VALUES (41);").see("1 row changed").prompted()
    terminal.enter("UPDATE t SET a = 0;").see("[y/N]")
    terminal.insist(CTRL_C, "^C\nraftsql*>")
    terminal.enter("SELECT a + 1 AS answer FROM t;").see("│     42 │")


def test_script_at_prompt_is_not_asked(
    server: ShellServer, open_terminal: Open, tmp_path: Path
) -> None:
    (tmp_path / "s.sql").write_text("CREATE TABLE t(a); DELETE FROM t; DROP TABLE t; SELECT 6 * 7;")
    open_terminal(server.url, directory=tmp_path).enter(".read s.sql").see("42 │")


def test_wraps_long_error_between_words(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url, columns=40)
    terminal.enter(".mode a_format_of_that_name").see("error: unknown mode:")
    terminal.see("\n  a_format_of_that_name")


def test_query_plan_is_shown_as_tree_unless_vertical(
    server: ShellServer, open_terminal: Open
) -> None:
    terminal = open_terminal(server.url)
    terminal.enter("EXPLAIN QUERY PLAN SELECT * FROM sqlite_schema;").see("└─ SCAN")
    terminal.enter("EXPLAIN QUERY PLAN SELECT * FROM sqlite_schema\\G").see("notused: ")


def test_error_marks_position_and_prompt_continues(
    server: ShellServer, open_terminal: Open
) -> None:
    terminal = open_terminal(server.url)
    terminal.enter("SELECT nothing_such;").see("^^^^^^^^^^^^")
    terminal.enter("SELECT 'still ' || 'alive' AS x;").see("still alive │")


def test_completes_tables_columns_and_aliases(server: ShellServer, open_terminal: Open) -> None:
    server.call(_run(server, "CREATE TABLE customers(identity INTEGER, surname TEXT)"))
    terminal = open_terminal(server.url)
    terminal.type("SELECT * FROM cust").see("customers ")
    terminal.type(TAB).see("FROM customers")
    terminal.type(" AS c WHERE c.").see("surname").see("identity")
    terminal.type("sur").see("surname  c").type(TAB).see("c.surname")
    terminal.type(" = 'x';\r").see("0 rows")


def test_completes_commands_and_arguments(
    server: ShellServer, open_terminal: Open, tmp_path: Path
) -> None:
    (tmp_path / "some_data.csv").write_text("a\n1\n")
    terminal = open_terminal(server.url, directory=tmp_path)
    terminal.type(".cons").see(".consistency")
    terminal.type(TAB + " st").see("stale")
    terminal.type(TAB).see(".consistency stale")
    terminal.type("\r\r").see("│ stale").prompted()
    terminal.type(".import ./some").see("some_data.csv")
    terminal.type(TAB).see(".import ./some_data.csv")


def test_history_is_saved_and_searchable(
    server: ShellServer, open_terminal: Open, home: Path
) -> None:
    first = open_terminal(server.url)
    first.enter("SELECT 'from the past';").see("1 row (").prompted()
    first.type(CTRL_D)
    assert first.end() == 0
    history = home / ".local" / "state" / "raftsql" / "history"
    assert history.stat().st_mode & 0o077 == 0
    second = open_terminal(server.url)
    second.type("SELECT 'fr").see("SELECT 'from the past';")  # Suggested from the history.
    second.type(CTRL_C).prompted()
    second.type(CTRL_R).see("I-search backward:").type("past").see("SELECT 'from the past';")
    second.type("\r").see("raftsql> SELECT 'from the past';").type("\r").see("1 row (")


def test_ctrl_d_declines_confirmation(
    server: ShellServer, open_terminal: Open, tmp_path: Path
) -> None:
    (tmp_path / "copy.db").write_bytes(COPY)
    terminal = open_terminal(server.url)
    terminal.prompted().type(f".restore '{tmp_path}/copy.db' --foreign\r")
    terminal.see("[y/N]").type(CTRL_D).see("canceled")
    terminal.enter("SELECT 40 + 2 AS answer;").see("│     42 │")


def test_edit_reports_invalid_utf8(
    server: ShellServer, open_terminal: Open, tmp_path: Path
) -> None:
    editor = tmp_path / "editor"
    editor.write_text("#!/bin/sh\nprintf '\\377' > \"$1\"\n")
    editor.chmod(0o700)
    terminal = open_terminal(server.url, environment={"VISUAL": f"'{editor}'"})
    terminal.enter(".edit").see("invalid start byte")
    terminal.enter("SELECT 40 + 2 AS answer;").see("│     42 │")


def test_ctrl_c_clears_input(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url)
    terminal.type("SELECT 'never").see("never")
    terminal.type(CTRL_C)
    terminal.enter("SELECT 7 * 6;").see("│    42 │")


def test_ctrl_c_cancels_statement_on_node(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url)
    terminal.enter("SELECT 1;").see("1 row (")
    server.faults.slow_s = 60.0
    terminal.enter("SELECT 'slow';")
    server.wait_for_sql("'slow'")
    terminal.insist(CTRL_C, "canceled")
    server.wait_for_cancel()
    server.faults.slow_s = 0.0
    terminal.enter("SELECT 'quick' || 'ly' AS x;").see("quickly │")


@pytest.mark.parametrize("before", ["BEGIN; INSERT INTO t VALUES(1);", ""])
def test_canceling_statement_rolls_back_transaction(
    server: ShellServer, open_terminal: Open, before: str
) -> None:
    """Canceling also rolls back a transaction that was started earlier on the same input line."""
    server.call(_run(server, "CREATE TABLE t(a)"))
    terminal = open_terminal(server.url)
    if before:
        terminal.enter(before).see("raftsql*>")
        terminal.see("IN TRANSACTION")
    server.faults.slow_s = 60.0
    terminal.enter("INSERT INTO t VALUES(2);" if before else "BEGIN; INSERT INTO t VALUES(2);")
    server.wait_for_sql("VALUES(2)")
    terminal.insist(CTRL_C, "the transaction was rolled back")
    server.faults.slow_s = 0.0
    terminal.enter("SELECT count(*) AS left_over FROM t;").see("│         0 │")


def test_canceled_commit_reports_unknown_outcome(server: ShellServer, open_terminal: Open) -> None:
    server.call(_run(server, "CREATE TABLE t(a)"))
    terminal = open_terminal(server.url)
    terminal.enter("BEGIN; INSERT INTO t VALUES(1);").see("IN TRANSACTION")
    server.faults.drop_responses = -1
    terminal.enter("COMMIT;")
    assert server.query("SELECT a FROM t") == [(1,)]
    terminal.insist(CTRL_C, "the transaction may have been committed")
    server.faults.drop_responses = 0
    terminal.enter("SELECT count(*) AS kept FROM t;").see("│    1 │")


def test_status_line_shows_node_leader_term_and_consistency(
    server: ShellServer, open_terminal: Open
) -> None:
    terminal = open_terminal(server.url)
    terminal.see(f"node 1 {server.nodes[0].address}").see("│ leader │").see("term 3")
    terminal.see("linearizable")
    terminal.enter(".consistency stale").see("│ stale")


def test_prompt_fails_over_when_node_dies(cluster: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(cluster.url)
    terminal.see("node 1").enter("SELECT 1;").see("1 row (")
    cluster.leader, cluster.term = 2, 4
    cluster.kill(1)
    terminal.see("switched to node").see("node 2 is now the leader (term 4)")
    terminal.enter("SELECT 'still ' || 'here' AS x;").see("still here │")


def test_prompt_reports_disconnect_and_reconnect(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url)
    terminal.see("term 3")
    server.kill(1)
    terminal.see("connection lost").see("DISCONNECTED")
    server.revive(1)
    terminal.see("reconnected")
    terminal.enter("SELECT 'and ' || 'back' AS x;").see("and back │")


def test_wide_row_is_shown_vertically(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url, columns=60)
    terminal.type("SELECT hex(zeroblob(20)) AS a, hex(zeroblob(20)) AS b;\r").see("1. row ***")


def test_works_in_twenty_column_terminal(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url, columns=20, lines=12)
    terminal.type("SELECT 12345 AS n;\r").see("│ 12345 │").prompted()
    terminal.type("SELECT 1 AS a, 'a long text in it' AS b;\r").see("a: 1").see(
        "1 row ("
    ).prompted()
    assert "a: 1" in terminal.screen()


def test_quitting_pager_ends_long_result(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url, environment={"PAGER": "less"})
    many = "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x+1 FROM c LIMIT 200000)"
    terminal.type(f"{many} SELECT x FROM c;\r").see("│    12 │")
    terminal.type("q")
    terminal.enter("SELECT 'after ' || 'it' AS x;").see("after it │")


def test_no_color_disables_colors(server: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(server.url, environment={"NO_COLOR": "1"})
    terminal.enter("SELECT 'plain' AS x;").see("│ plain │")
    assert b"\x1b[38;" not in terminal.raw
    assert b"\x1b[0;38;" not in terminal.raw


def test_config_file_sets_key_bindings_and_format(
    server: ShellServer, open_terminal: Open, tmp_path: Path
) -> None:
    config = tmp_path / "shell.toml"
    config.write_text('keys = "vi"\nmode = "csv"\ntimer = false\n')
    terminal = open_terminal(server.url, "--config", str(config))
    terminal.type("SELECT 13;" + ESCAPE)
    terminal.type("0wxi7" + ESCAPE).see("SELECT 73;")
    terminal.type("\r").see("\n73\n1 row\n")


def test_status_watch_refreshes_until_ctrl_c(cluster: ShellServer, open_terminal: Open) -> None:
    terminal = open_terminal(cluster.url)
    rows = _rows(terminal.enter(".status --watch 0.1").screen_with("every 0.1 s"))
    assert [row[2:6] for row in rows] == [
        ("leader", "3", "41", "2"),
        ("follower", "3", "42", "1"),
        ("follower", "3", "43", "0"),
    ]
    assert all(float(row[6]) > 0 for row in rows)
    cluster.leader, cluster.term, cluster.extra_entries = 2, 9, 1000
    terminal.see("│ leader   │    9 │    1042 │   1 │")
    cluster.kill(3)
    terminal.see("(no response from")
    # Each refresh replaces the previous table.
    assert terminal.screen_with("every 0.1 s").count("│ node │") == 1
    terminal.type(CTRL_C).prompted()
    cluster.revive(3)


def _rows(screen: str) -> list[tuple[str, ...]]:
    """Return the cells of the table on the screen, without the header."""
    lines = [line for line in screen.splitlines() if line.startswith("│")]
    return [tuple(cell.strip() for cell in line.strip("│").split("│")) for line in lines[1:]]


async def _run(server: ShellServer, sql: str) -> None:
    server.database.connection.execute(sql)


def test_terminal_size_overrides_environment_variables(
    server: ShellServer, open_terminal: Open
) -> None:
    environment = {"COLUMNS": "400", "LINES": "5"}
    terminal = open_terminal(server.url, columns=20, lines=24, environment=environment)
    terminal.prompted().type("SELECT 1 AS a, 'a long text in it' AS b;\r").see("a: 1")


def test_canceled_write_reports_unknown_outcome(server: ShellServer, open_terminal: Open) -> None:
    server.call(_run(server, "CREATE TABLE t(a)"))
    terminal = open_terminal(server.url)
    server.faults.drop_responses = -1
    terminal.enter("INSERT INTO t VALUES(1);")
    server.wait_for_sql("VALUES(1)")
    terminal.insist(CTRL_C, "the statement may have been applied")
    server.faults.drop_responses = 0
    terminal.enter("SELECT count(*) AS kept FROM t;").see("│    1 │")
