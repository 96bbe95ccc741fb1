"""Declares to SQLAlchemy's dialect suite which features raftsql supports.

raftsql supports SQLite's features, except those in `REJECTED`. Features that are not listed here
use SQLAlchemy's defaults.
"""

from typing import Any, Final

from sqlalchemy.dialects.sqlite.base import SQLiteDialect
from sqlalchemy.testing import exclusions
from sqlalchemy.testing.requirements import SuiteRequirements

SUPPORTED: Final = """
    aggregate_order_by autocommit boolean_col_expressions check_constraint_reflection
    computed_columns computed_columns_reflect_persisted computed_columns_stored
    computed_columns_virtual create_table_as ctes ctes_with_update_delete ctes_with_values
    date_historic datetime_historic datetime_literals dbapi_lastrowid emulated_lastrowid
    emulated_lastrowid_even_with_sequences except_ expression_server_defaults
    fk_constraint_option_reflection_ondelete_noaction
    fk_constraint_option_reflection_ondelete_restrict
    fk_constraint_option_reflection_onupdate_restrict
    float_or_double_precision_behaves_generically foreign_key_constraint_name_reflection
    foreign_key_constraint_option_reflection_ondelete
    foreign_key_constraint_option_reflection_onupdate index_ddl_if_exists
    indexes_check_column_order indexes_with_expressions infinity_floats
    inline_check_constraint_reflection intersect isolation_level json_type
    legacy_unconditional_json_extract mod_operator_as_percent_sign nullsordering nvarchar_types
    order_by_label_with_expression percent_schema_names precision_numerics_enotation_small
    precision_numerics_retains_significant_digits reflects_pk_names regexp_match
    repeated_column_foreign_keys
    repeated_remote_col_foreign_keys savepoints server_defaults skip_autocommit_rollback
    supports_bitwise_and supports_bitwise_not supports_bitwise_or supports_bitwise_shift
    supports_bitwise_xor table_ddl_if_exists tuple_in unicode_ddl update_from views
    window_functions window_range window_range_numeric
""".split()  # noqa: SIM905
"""Supported features that SQLAlchemy disables by default."""

REJECTED: Final = {
    "schemas": "ATTACH is not supported because a connection has one database",
    "temporary_tables": "temporary tables are local to one connection on one node",
    "temp_table_reflection": "temporary tables are local to one connection on one node",
    "temp_table_reflect_indexes": "temporary tables are local to one connection on one node",
    "temp_table_names": "temporary tables are local to one connection on one node",
    "has_temp_table": "temporary tables are local to one connection on one node",
    "create_temp_table_as": "temporary tables are local to one connection on one node",
    "temporary_views": "temporary views are local to one connection on one node",
}
"""SQLite features that a cluster rejects, with the reason for each."""

MISSING_IN_SQLITE: Final = {
    "implicitly_named_constraints": "SQLite does not generate constraint names",
    "nested_aggregates": "a subquery's aggregate cannot contain an outer aggregate",
    "numeric_received_as_decimal_untyped": "untyped numbers are returned as floats",
    "parens_in_union_contained_select_w_limit_offset": "UNION operands cannot be in parentheses",
    "parens_in_union_contained_select_wo_limit_offset": "UNION operands cannot be in parentheses",
}
"""Features that SQLAlchemy or its SQLite dialect assumes but SQLite lacks."""


class Requirements(SuiteRequirements):
    """The requirements class named in setup.cfg. The reference run on plain SQLite also uses it."""

    @property
    def async_dialect(self) -> Any:
        """Require an asyncio dialect."""
        return exclusions.only_if(lambda config: config.db.dialect.is_async)

    @property
    def reflect_table_options(self) -> Any:
        """Require SQLAlchemy 2.1, which reflects STRICT and WITHOUT ROWID."""
        return exclusions.only_if(lambda config: "get_table_options" in vars(SQLiteDialect))

    def get_order_by_collation(self, config: Any) -> str:
        """Return a collation whose order differs from byte order."""
        return "NOCASE"


def _always(exclusion: Any) -> property:
    return property(lambda requirements: exclusion())


for _name in SUPPORTED:
    setattr(Requirements, _name, _always(exclusions.open))
for _name in (*REJECTED, *MISSING_IN_SQLITE):
    setattr(Requirements, _name, _always(exclusions.closed))
