import com.google.gson.Gson;
import io.grpc.CallOptions;
import io.grpc.ClientInterceptors;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.netty.NettyChannelBuilder;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.net.InetSocketAddress;
import java.net.Proxy;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import okhttp3.Headers;
import okhttp3.OkHttpClient;
import okhttp3.Protocol;
import okhttp3.Request;
import okhttp3.RequestBody;

/**
 * Usage: java Client SERVICE_CONFIG
 *
 * <p>It is a driver of the matrix; see matrix_drivers_test.go. It uses the JDK's client for HTTP/1,
 * grpc-java, and OkHttp for HTTP/2, which the JDK cannot begin without TLS or an upgrade.
 */
public final class Client {
  private static final ExecutorService THREADS = Executors.newCachedThreadPool();

  private interface Call {
    String send(String target, Map<String, String> headers, byte[] body) throws Exception;
  }

  private record Session(Call call, Runnable close) {}

  private static String describe(int status, String body) {
    return status == 200 ? "answered " + body : "status " + status;
  }

  private static Session openHttp1(String address) {
    var client = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).executor(THREADS).build();
    Call call = (target, headers, body) -> {
      var request = HttpRequest.newBuilder(URI.create("http://" + address + target));
      headers.forEach(request::header);
      request.POST(HttpRequest.BodyPublishers.ofByteArray(body));
      var response = client.send(request.build(), HttpResponse.BodyHandlers.ofString());
      return describe(response.statusCode(), response.body());
    };
    // Before Java 21, only the garbage collector closes this client.
    return new Session(call, () -> {});
  }

  private static Session openHttp2(String address) {
    var client = new OkHttpClient.Builder()
        .protocols(List.of(Protocol.H2_PRIOR_KNOWLEDGE))
        .proxy(Proxy.NO_PROXY)
        .readTimeout(Duration.ZERO)
        .writeTimeout(Duration.ZERO)
        .build();
    Call call = (target, headers, body) -> {
      var request = new Request.Builder().url("http://" + address + target).headers(Headers.of(headers));
      try (var response = client.newCall(request.post(RequestBody.create(null, body)).build()).execute()) {
        return describe(response.code(), response.body().string());
      }
    };
    return new Session(call, client.connectionPool()::evictAll);
  }

  private static Session openGrpc(NettyChannelBuilder builder) {
    ManagedChannel channel = builder.usePlaintext().build();
    Call call = (target, headers, body) -> {
      var metadata = new Metadata();
      headers.forEach((name, value) -> metadata.put(Echo.header(name), value));
      var withHeaders = ClientInterceptors.intercept(channel, MetadataUtils.newAttachHeadersInterceptor(metadata));
      return "answered " + new String(ClientCalls.blockingUnaryCall(withHeaders, Echo.METHOD, CallOptions.DEFAULT, body));
    };
    return new Session(call, channel::shutdownNow);
  }

  private static NettyChannelBuilder channelTo(String address) {
    var uri = URI.create("//" + address);
    return NettyChannelBuilder.forAddress(new InetSocketAddress(uri.getHost(), uri.getPort()));
  }

  private static Session open(String library, String address, Map<String, ?> serviceConfig) {
    return switch (library) {
      case "http1" -> openHttp1(address);
      case "http2" -> openHttp2(address);
      case "grpc" -> openGrpc(channelTo(address).disableRetry());
      case "retries" -> openGrpc(channelTo(address).enableRetry().defaultServiceConfig(serviceConfig));
      default -> throw new IllegalArgumentException(library);
    };
  }

  private static void call(Session session, String id, String target, String key, String body) {
    var headers = key.equals("-") ? Map.of("x-id", id) : Map.of("x-id", id, "trivet", key);
    String outcome;
    try {
      outcome = session.call().send(target, headers, body.getBytes());
    } catch (Exception e) {
      outcome = "failed " + e;
    }
    System.out.println(id + " " + outcome.replace('\n', ' '));
  }

  public static void main(String[] args) {
    @SuppressWarnings("unchecked")
    Map<String, ?> serviceConfig = new Gson().fromJson(args[0], Map.class);
    var sessions = new HashMap<String, Session>();
    new BufferedReader(new InputStreamReader(System.in)).lines().forEach(line -> {
      String[] words = line.split(" ");
      Session session = sessions.get(words[1]);
      switch (words[0]) {
        case "open" -> sessions.put(words[1], open(words[2], words[3], serviceConfig));
        case "call" -> THREADS.execute(() -> call(session, words[2], words[3], words[4], words[5]));
        default -> sessions.remove(words[1]).close().run();
      }
    });
  }
}
