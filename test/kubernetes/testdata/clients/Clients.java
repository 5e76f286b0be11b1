import java.net.Socket;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;

/** Prints the response of http://api to each of Java's three clients. */
public class Clients {
    public static void main(String[] args) throws Exception {
        URI uri = URI.create("http://api");
        System.out.println("Java URL: " + new String(uri.toURL().openStream().readAllBytes()));

        HttpRequest request = HttpRequest.newBuilder(uri).build();
        System.out.println("Java HttpClient: " + HttpClient.newHttpClient().send(request, HttpResponse.BodyHandlers.ofString()).body());

        try (Socket socket = new Socket("api", 80)) {
            socket.getOutputStream().write("GET / HTTP/1.0\r\n\r\n".getBytes());
            System.out.println("Java Socket: " + new String(socket.getInputStream().readAllBytes()).split("\r\n\r\n")[1]);
        }
    }
}
