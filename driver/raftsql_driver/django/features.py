"""The backend's feature flags, and the tests in Django's own suite that don't apply to raftsql."""

from typing import Final

from django import VERSION
from django.db.backends.sqlite3.features import DatabaseFeatures as SQLiteFeatures
from django.utils.functional import cached_property

_SKIPS: Final = {
    "There are no row locks to skip, so SKIP LOCKED waits for the write lock.": {
        "select_for_update.tests.SelectForUpdateTests.test_skip_locked_skips_locked_rows",
    },
    "As on SQLite, select_for_update() outside a transaction is a plain read.": {
        "select_for_update.tests.SelectForUpdateTests.test_for_update_requires_transaction",
        "select_for_update.tests.SelectForUpdateTests"
        ".test_for_update_requires_transaction_only_in_execution",
    },
    "The test requires READ COMMITTED, but atomic() is serializable, as on SQLite.": {
        "delete_regress.tests.DeleteLockingTest.test_concurrent_delete",
    },
    "A test database is a cluster, not a file.": {
        "backends.sqlite.test_creation.TestDbSignatureTests.test_custom_test_name",
        "backends.sqlite.test_creation.TestDbSignatureTests.test_get_test_db_clone_settings_name",
    },
    "FOR UPDATE blocks all writers, including one that inserts the missing row.": {
        "get_or_create.tests.UpdateOrCreateTransactionTests.test_creation_in_transaction",
    },
    "raftsql rejects the maximum rowid, because SQLite would assign later rowids at random.": {
        f"model_fields.test_autofield.{size}AutoFieldTests.test_backend_range_{test}"
        for size in ("", "Big", "Small")
        for test in ("max_value_lookups", "save")
    }
    | {"model_fields.test_autofield.BigAutoFieldTests.test_documented_range"},
    "dbshell starts raftsql instead of sqlite3.": {
        "dbshell.test_sqlite.SqliteDbshellCommandTestCase"
        ".test_non_zero_exit_status_when_path_to_db_is_path",
    },
    "Every node supports JSON, so the backend runs no query to find out.": {
        "backends.sqlite.test_features.FeaturesTests.test_supports_json_field_operational_error",
    },
    "The test's mock of ensure_connection() recurses if a backend extends that method.": {
        "test_utils.tests.AssertNumQueriesUponConnectionTests"
        ".test_ignores_connection_configuration_queries",
    },
    "The error message says raftsql instead of SQLite.": {
        "backends.sqlite.tests.Tests.test_check_database_version_supported",
    },
}

if VERSION >= (6, 1):
    _SKIPS["A test database is a cluster, not a file."].add(
        "backends.sqlite.test_creation.TestDbSignatureTests"
        ".test_setup_worker_connection_respects_test_database_name"
    )
    _SKIPS["A client can't change the nodes' limit on the number of columns."] = {
        "backends.sqlite.tests.LastExecutedQueryTest"
        ".test_parameter_count_exceeds_variable_or_column_limit",
    }
    _SKIPS["The test expects a rebuilt table, but the backend needs no rebuild for the change."] = {
        "migrations.test_operations.OperationTests"
        ".test_alter_field_reloads_state_on_transitive_attname_to_field_type_change",
        "migrations.test_operations.OperationTests"
        ".test_rename_model_with_self_referential_fk_collect_sql",
    }


class DatabaseFeatures(SQLiteFeatures):
    """SQLite's features, plus FOR UPDATE and concurrent connections to the test database."""

    test_db_allows_multiple_connections = True
    has_select_for_update = True
    has_select_for_update_of = True
    has_select_for_update_skip_locked = True
    supports_regex_backreferencing = False
    can_alter_table_drop_column = True
    can_return_columns_from_insert = True
    can_return_rows_from_bulk_insert = True
    supports_aggregate_order_by_clause = True
    supports_json_field = True  # The SQLite backend would run a transaction to find out.
    django_test_expected_failures = SQLiteFeatures.django_test_expected_failures | {
        # The default of an added column stays in the schema.
        "schema.tests.SchemaTests.test_add_field_default_dropped",
        "schema.tests.SchemaTests.test_add_field_default_nullable",
        "schema.tests.SchemaTests.test_add_textfield_default_nullable",
    }

    @cached_property
    def django_test_skips(self) -> dict[str, set[str]]:
        return super().django_test_skips | _SKIPS
