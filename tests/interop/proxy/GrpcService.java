import io.grpc.*;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.ServerCalls;
import io.grpc.stub.StreamObserver;
import java.io.*;
import java.net.InetSocketAddress;

/**
 * An ordinary Java gRPC service that contains no Waypost-specific code.
 *
 * <p>It responds with $NAME, or fails if $FAILS is set. With $CATALOG_ADDR, it calls that address
 * instead.
 */
public class GrpcService {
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

  static Channel catalog;

  static void who(String request, StreamObserver<String> response) {
    if (System.getenv("FAILS") != null) {
      response.onError(Status.INTERNAL.withDescription("broken").asException());
    } else if (catalog != null) {
      ClientCalls.asyncUnaryCall(catalog.newCall(WHO, CallOptions.DEFAULT), request, response);
    } else {
      response.onNext(System.getenv("NAME"));
      response.onCompleted();
    }
  }

  public static void main(String[] arguments) throws Exception {
    var target = System.getenv("CATALOG_ADDR");
    if (target != null) {
      catalog = Grpc.newChannelBuilder(target, InsecureChannelCredentials.create()).build();
    }
    var echo =
        ServerServiceDefinition.builder("test.Echo")
            .addMethod(WHO, ServerCalls.asyncUnaryCall(GrpcService::who));
    var host = System.getenv().getOrDefault("HOST", "127.0.0.1");
    var address = new InetSocketAddress(host, Integer.parseInt(System.getenv("PORT")));
    NettyServerBuilder.forAddress(address).addService(echo.build()).build().start().awaitTermination();
  }
}
