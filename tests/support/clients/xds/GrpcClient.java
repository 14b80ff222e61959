import com.google.gson.Gson;
import io.grpc.*;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import java.io.*;
import java.util.*;
import java.util.concurrent.TimeUnit;

/**
 * An ordinary Java gRPC client that contains no Waypost-specific code.
 *
 * <p>Each input line is a number of calls to make, and a "|" before each of their session headers.
 * The program prints the provider that served each call.
 */
public class GrpcClient {
  static class Text implements MethodDescriptor.Marshaller<String> {
    public InputStream stream(String value) {
      return new ByteArrayInputStream(value.getBytes());
    }

    public String parse(InputStream stream) {
      try {
        return new String(stream.readAllBytes());
      } catch (IOException error) {
        throw new UncheckedIOException(error);
      }
    }
  }

  static final MethodDescriptor<String, String> WHO =
      MethodDescriptor.newBuilder(new Text(), new Text())
          .setType(MethodDescriptor.MethodType.UNARY)
          .setFullMethodName("test.Echo/Who")
          .build();

  static String call(Channel channel) {
    try {
      var options = CallOptions.DEFAULT.withDeadlineAfter(5, TimeUnit.SECONDS);
      return ClientCalls.blockingUnaryCall(channel, WHO, options, "");
    } catch (StatusRuntimeException error) {
      return error.getMessage();
    }
  }

  public static void main(String[] arguments) {
    var channel = Grpc.newChannelBuilder(arguments[0], InsecureChannelCredentials.create()).build();
    for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
      var words = lines.nextLine().split("\\|");
      var metadata = new Metadata();
      for (int at = 1; at < words.length; at++) {
        metadata.put(Metadata.Key.of("session", Metadata.ASCII_STRING_MARSHALLER), words[at]);
      }
      var withHeaders =
          ClientInterceptors.intercept(channel, MetadataUtils.newAttachHeadersInterceptor(metadata));
      var counts = new HashMap<String, Integer>();
      for (int calls = Integer.parseInt(words[0]); calls > 0; calls--) {
        counts.merge(call(withHeaders), 1, Integer::sum);
      }
      System.out.println(new Gson().toJson(counts));
    }
    System.exit(0);
  }
}
