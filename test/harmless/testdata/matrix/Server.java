import com.google.common.hash.Hashing;
import io.grpc.Grpc;
import io.grpc.Metadata;
import io.grpc.ServerCall;
import io.grpc.ServerServiceDefinition;
import io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.ServerCalls;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.Objects;
import org.apache.catalina.connector.Connector;
import org.apache.catalina.startup.Tomcat;
import org.apache.coyote.http2.Http2Protocol;

/**
 * Usage: java Server PROTOCOL:PORT...
 *
 * <p>It is a server of the matrix, with Tomcat and grpc-java; see matrix_servers_test.go.
 */
public final class Server extends HttpServlet {
  private static final int MAX_STREAMS = 100;

  private static void log(String id, String peer, String method, String target, byte[] body) {
    String sum = Hashing.sha256().hashBytes(body).toString();
    System.out.println(String.join(" ", Objects.toString(id, "-"), peer, method, target, sum));
  }

  @Override
  protected void service(HttpServletRequest request, HttpServletResponse response) throws IOException {
    byte[] body = request.getInputStream().readAllBytes();
    String peer = request.getRemoteAddr() + ":" + request.getRemotePort();
    String query = request.getQueryString() == null ? "" : "?" + request.getQueryString();
    log(request.getHeader("x-id"), peer, request.getMethod(), request.getRequestURI() + query, body);
    response.getOutputStream().write(body);
  }

  private static ServerCall.Listener<byte[]> startCall(ServerCall<byte[], byte[]> call, Metadata headers) {
    var from = (InetSocketAddress) call.getAttributes().get(Grpc.TRANSPORT_ATTR_REMOTE_ADDR);
    String peer = from.getHostString() + ":" + from.getPort();
    ServerCalls.UnaryMethod<byte[], byte[]> echo = (body, response) -> {
      log(headers.get(Echo.header("x-id")), peer, "POST", "/" + Echo.METHOD.getFullMethodName(), body);
      response.onNext(body);
      response.onCompleted();
    };
    return ServerCalls.asyncUnaryCall(echo).startCall(call, headers);
  }

  private static Connector newConnector(int port) {
    var http2 = new Http2Protocol();
    http2.setMaxConcurrentStreams(MAX_STREAMS);
    http2.setKeepAliveTimeout(-1);
    // Tomcat can take the small frames of HAProxy for an attack, and close the connection.
    http2.setOverheadDataThreshold(0);
    http2.setOverheadWindowUpdateThreshold(0);
    var connector = new Connector();
    connector.setPort(port);
    connector.setProperty("keepAliveTimeout", "-1");
    connector.setProperty("maxKeepAliveRequests", "-1");
    connector.addUpgradeProtocol(http2);
    return connector;
  }

  public static void main(String[] args) throws Exception {
    var service = ServerServiceDefinition.builder("matrix.Echo").addMethod(Echo.METHOD, Server::startCall).build();
    var tomcat = new Tomcat();
    tomcat.setBaseDir(System.getProperty("java.io.tmpdir"));
    Tomcat.addServlet(tomcat.addContext("", null), "echo", new Server()).addMapping("/*");
    for (String arg : args) {
      int port = Integer.parseInt(arg.split(":")[1]);
      if (arg.startsWith("grpc:")) {
        NettyServerBuilder.forPort(port).maxConcurrentCallsPerConnection(MAX_STREAMS).addService(service).build().start();
      } else {
        tomcat.getService().addConnector(newConnector(port));
      }
    }
    tomcat.start();
    tomcat.getServer().await();
  }
}
