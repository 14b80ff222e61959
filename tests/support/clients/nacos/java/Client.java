import com.alibaba.nacos.api.NacosFactory;
import com.alibaba.nacos.api.naming.listener.NamingEvent;
import com.alibaba.nacos.api.naming.pojo.Instance;
import java.util.*;

/** A nacos-client program. See programs.py for its commands. */
public class Client {
  static volatile List<Instance> pushed = List.of();

  public static void main(String[] arguments) throws Exception {
    var settings = new Properties();
    settings.put("serverAddr", arguments[0]);
    if (System.getenv("PASSWORD") != null) {
      settings.putAll(Map.of("username", "shop", "password", System.getenv("PASSWORD")));
    }
    var naming = NacosFactory.createNamingService(settings);
    naming.subscribe("shop", event -> pushed = ((NamingEvent) event).getInstances());
    var me = new Instance();
    me.setIp("127.0.0.1");
    me.setPort(Integer.parseInt(arguments[1]));
    me.setClusterName("east");
    me.setWeight(3);
    me.addMetadata("colour", "red");
    for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
      var hosts = pushed;
      switch (lines.nextLine()) {
        case "register" -> naming.registerInstance("shop", me);
        case "persist" -> {
          me.setEphemeral(false);
          naming.registerInstance("shop", me);
        }
        case "leave" -> naming.deregisterInstance("shop", me);
        case "find" -> hosts = naming.getAllInstances("shop", false);
        case "pick" -> {
          hosts = new ArrayList<>();
          while (hosts.size() < 20_000) hosts.add(naming.selectOneHealthyInstance("shop"));
        }
      }
      System.err.println(new HashSet<>(hosts));
      var ports = hosts.stream().filter(Instance::isHealthy).map(Instance::getPort);
      System.out.println("ports " + ports.toList());
    }
  }
}
