import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.URI;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.HexFormat;

/**
 * Publishes through JDBC to the database whose URL is the first argument. Reads lines of the form
 * FUNCTION,KIND,HEX_PAYLOAD from standard input and prints "ok" or the error for each line. It is
 * run by externalDriver in drivers_test.go.
 */
class Publish {
  public static void main(String[] args) throws Exception {
    var uri = new URI(args[0]);
    var userAndPassword = Arrays.copyOf(uri.getUserInfo().split(":", 2), 2);
    var url = "jdbc:postgresql://" + args[0].split("@", 2)[1];
    try (var conn = DriverManager.getConnection(url, userAndPassword[0], userAndPassword[1])) {
      for (var line : new String(System.in.readAllBytes(), UTF_8).split("\n")) {
        var fields = line.split(",", -1);
        try {
          publish(conn, fields[0], fields[1], HexFormat.of().parseHex(fields[2]));
          System.out.println("ok");
        } catch (SQLException e) {
          System.out.println(e.getMessage().replace('\n', ' '));
        }
      }
    }
  }

  static void publish(Connection conn, String function, String kind, byte[] bytes) throws SQLException {
    var text = new String(bytes, UTF_8);
    var batch = function.contains("batch");
    var arguments = batch ? "'{c}', '{s}', ?" : kind.equals("json") ? "'c', 's', ?::jsonb" : "'c', 's', ?";
    try (var statement = conn.prepareStatement("select fanfare." + function + "(" + arguments + ")")) {
      if (batch) {
        statement.setObject(1, kind.equals("bytes") ? new byte[][] {bytes} : new String[] {text});
      } else if (kind.equals("bytes")) {
        statement.setBytes(1, bytes);
      } else {
        statement.setString(1, text);
      }
      statement.execute();
    }
  }
}
