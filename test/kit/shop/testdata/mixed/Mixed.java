import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.InetSocketAddress;
import java.net.URI;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.Map;

/** The Java service of shop.Mixed, which says what it serves. */
public class Mixed {
  private record Query(String protocol, Connection db, String sql) {}

  private static Map<String, Query> queries;

  public static void main(String[] args) throws IOException, SQLException {
    System.setProperty("sun.net.httpserver.idleInterval", "3600");
    System.setProperty("sun.net.httpserver.nodelay", "true");
    var postgres = DriverManager.getConnection(System.getenv("JDBC_URL"));
    var mysql = DriverManager.getConnection("jdbc:mariadb://mariadb/shop?useServerPrepStmts=true&cachePrepStmts=false");
    queries = Map.of(
        "read", new Query("postgres", postgres, "SELECT name FROM products WHERE id = ?"),
        "conflict", new Query("postgres", postgres, "INSERT INTO products VALUES (?, 'secret')"),
        "stock", new Query("mysql", mysql, "SELECT name FROM stock WHERE id = ?"),
        "restock", new Query("mysql", mysql, "INSERT INTO stock VALUES (?, 'secret')"));
    HttpServer server = HttpServer.create(new InetSocketAddress(8080), 0);
    server.createContext("/", Mixed::handle);
    server.start();
  }

  private static int relay(String id, String traceparent) throws IOException {
    var ingress = (HttpURLConnection) URI.create("http://ingress/file/" + id).toURL().openConnection();
    ingress.setRequestProperty("Traceparent", traceparent);
    ingress.setRequestProperty("X-Id", "relay-" + id);
    try (var body = ingress.getInputStream()) {
      body.readAllBytes();
    }
    return ingress.getResponseCode();
  }

  private static void handle(HttpExchange exchange) throws IOException {
    String[] parts = exchange.getRequestURI().toString().split("/|\\?size=");
    exchange.getRequestBody().readAllBytes();
    int status = parts[1].equals("missing") ? 404 : 200;
    String call = "";
    Query query = queries.get(parts[1]);
    if (query != null) {
      call = query.protocol + " " + query.sql.substring(0, 6);
      try (var statement = query.db.prepareStatement(query.sql)) {
        statement.setInt(1, 1);
        statement.execute();
      } catch (SQLException e) {
        status = 500;
        call += " " + (query.protocol.equals("mysql") ? e.getErrorCode() : e.getSQLState());
      }
    } else if (parts[1].equals("relay")) {
      call = "http GET " + relay(parts[2], exchange.getRequestHeaders().getFirst("Traceparent"));
    }
    System.out.println(parts[2] + " " + status + " " + call);
    exchange.sendResponseHeaders(status, 0); // chunked
    exchange.getResponseBody().write(new byte[Integer.parseInt(parts[3])]);
    exchange.close();
  }
}
