import java.util.*;
import org.apache.dubbo.config.*;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;
import org.apache.dubbo.rpc.RpcException;

/** Dubbo: a provider, or with port 0 a consumer that prints the providers of its calls. */
public class Client {
  public static void main(String[] arguments) {
    System.setProperty("dubbo.network.interface.ignored", ".*"); // Dubbo then uses loopback.
    int port = Integer.parseInt(arguments[1]);
    var application = new ApplicationConfig(port == 0 ? "customer" : "shop");
    application.setQosEnable(false);
    application.setRegisterMode(System.getenv("MODE"));
    var registry = new RegistryConfig("nacos://" + arguments[0].replaceFirst(",", "?backup="));
    var dubbo = DubboBootstrap.getInstance().application(application).registry(registry);
    var reference = new ReferenceConfig<Hello>();
    if (port == 0) {
      reference.setInterface(Hello.class);
      reference.setCheck(false);
      reference.setLoadbalance("roundrobin");
      dubbo.reference(reference).start();
    } else {
      var service = new ServiceConfig<Hello>();
      service.setInterface(Hello.class);
      service.setRef(new Provider(port));
      service.setWarmup(0);
      var protocol = new ProtocolConfig("dubbo", port);
      protocol.setHost("127.0.0.1");
      dubbo.protocol(protocol).service(service).start();
    }
    for (var lines = new Scanner(System.in); lines.hasNextLine(); lines.nextLine()) {
      var ports = new TreeSet<Integer>();
      try {
        for (int call = 0; port == 0 && call < 10; call++) ports.add(reference.get().port());
      } catch (RpcException error) {
        System.err.println(error);
        ports.clear();
      }
      System.out.println("ports " + ports);
    }
  }

  public record Provider(int port) implements Hello {}
}
