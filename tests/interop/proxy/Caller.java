import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.net.http.HttpTimeoutException;
import java.time.Duration;

/** Sends $CALLS GETs and as many POSTs to $ORDERS_URL, and prints a line for each. */
public class Caller {
    static final HttpClient CLIENT = HttpClient.newHttpClient();

    static String call(HttpRequest request) {
        try {
            var response = CLIENT.send(request, BodyHandlers.ofString());
            return response.statusCode() + " " + response.body();
        } catch (Exception error) {
            return error instanceof HttpTimeoutException ? "timeout" : error.toString();
        }
    }

    static void repeat(HttpRequest request) {
        for (int calls = Integer.parseInt(System.getenv("CALLS")); calls > 0; calls--) {
            System.out.println(request.method() + " " + call(request));
        }
    }

    public static void main(String[] arguments) {
        var builder = HttpRequest.newBuilder(URI.create(System.getenv("ORDERS_URL")))
            .timeout(Duration.ofSeconds(Long.parseLong(System.getenv("TIMEOUT_S"))));
        var get = builder.build();
        new Thread(() -> repeat(get)).start();
        repeat(builder.POST(BodyPublishers.ofString("tea")).build());
    }
}
