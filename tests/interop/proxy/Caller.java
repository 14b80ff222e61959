import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.net.http.HttpTimeoutException;
import java.time.Duration;
import java.util.concurrent.locks.LockSupport;

/** Sends $CALLS GETs and as many POSTs to $ORDERS_URL, and prints a line for each. It pauses for $PAUSE_MS, if that is set. */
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
            LockSupport.parkNanos(Long.parseLong(System.getenv().getOrDefault("PAUSE_MS", "0")) * 1_000_000);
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
