import java.sql.*;
import java.util.*;

/** Uses the JDBC driver as a database tool does, and prints the results for test_jdbc.py. */
public class JdbcClient {
    interface Action {
        Object run() throws SQLException;
    }

    public static void main(String[] arguments) throws SQLException {
        String url = arguments[0], otherUrl = arguments[1], admin = arguments[2], user = arguments[3];
        print("no password", () -> DriverManager.getConnection(url));
        try (Connection connection = DriverManager.getConnection(url, "", admin)) {
            print("version", () -> connection.getMetaData().getDatabaseProductVersion());
            runStatements(connection);
            listSchema(connection.getMetaData());
        }
        try (Connection connection = DriverManager.getConnection(url, "", user)) {
            print("granted", () -> query(connection, "SELECT price FROM prices"));
            print("not granted", () -> query(connection, "SELECT * FROM secrets"));
        }
        try (Connection connection = DriverManager.getConnection(otherUrl, "", admin)) {
            print("prefixed", () -> query(connection, "SELECT count(*) FROM item"));
        }
        print("wrong password", () -> DriverManager.getConnection(url, "", "root:a guess"));
    }

    static void runStatements(Connection connection) throws SQLException {
        Statement statement = connection.createStatement();
        statement.execute("CREATE TABLE item(id, name, parent REFERENCES orders(id), PRIMARY KEY (id))");
        statement.execute("CREATE INDEX by_name ON item(name)");
        PreparedStatement insert = connection.prepareStatement("INSERT INTO item VALUES (?, ?, 1)");
        insert.setLong(1, Long.MAX_VALUE);
        insert.setString(2, "Zo\u00eb");
        print("inserted", insert::executeLargeUpdate);
        print("duplicate", insert::execute);
        print("updated", () -> statement.executeUpdate("UPDATE item SET parent = NULL"));
        print("values", () -> query(connection, "SELECT id, length(name), parent, 0.5 FROM item"));
        print("begin", () -> statement.execute("BEGIN"));
    }

    static void listSchema(DatabaseMetaData schema) {
        print("tables", () -> column(schema.getTables(null, null, "%", null), "TABLE_NAME"));
        print("columns", () -> column(schema.getColumns(null, null, "item", "%"), "COLUMN_NAME"));
        print("key", () -> column(schema.getPrimaryKeys(null, null, "item"), "COLUMN_NAME"));
        print("indexes", () -> column(schema.getIndexInfo(null, null, "item", false, false), "INDEX_NAME"));
        print("references", () -> column(schema.getImportedKeys(null, null, "item"), "PKTABLE_NAME"));
    }

    static List<Object> query(Connection connection, String sql) throws SQLException {
        ResultSet rows = connection.createStatement().executeQuery(sql);
        List<Object> values = new ArrayList<>();
        while (rows.next()) {
            for (int i = 1; i <= rows.getMetaData().getColumnCount(); i++) {
                values.add(rows.getObject(i));
            }
        }
        return values;
    }

    static Set<String> column(ResultSet rows, String name) throws SQLException {
        Set<String> values = new TreeSet<>();
        while (rows.next()) {
            values.add(rows.getString(name));
        }
        return values;
    }

    static void print(String name, Action action) {
        try {
            System.out.println(name + ": " + action.run());
        } catch (SQLException error) {
            System.out.println(name + ": error: " + error.getMessage().replace('\n', ' '));
        }
    }
}
