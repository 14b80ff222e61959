import com.alibaba.cloud.nacos.registry.NacosRegistration;
import com.alibaba.cloud.nacos.registry.NacosServiceRegistry;
import java.util.*;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.client.discovery.DiscoveryClient;

/** A Spring Cloud Alibaba client. See programs.py for its commands. */
@EnableAutoConfiguration
public class Client {
  public static void main(String[] arguments) {
    var answers = System.out;
    System.setOut(System.err);
    var nacos = "--spring.cloud.nacos.discovery.";
    var application =
        SpringApplication.run(
            Client.class,
            "--spring.application.name=shop",
            "--server.address=127.0.0.1",
            "--server.port=" + arguments[1],
            nacos + "server-addr=" + arguments[0],
            nacos + "ip=127.0.0.1");
    var registry = application.getBean(NacosServiceRegistry.class);
    var me = application.getBean(NacosRegistration.class);
    for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
      switch (lines.nextLine()) {
        case "register" -> registry.register(me);
        case "leave" -> registry.deregister(me);
      }
      var found = application.getBean(DiscoveryClient.class).getInstances("shop");
      answers.println("ports " + found.stream().map(each -> each.getPort()).toList());
    }
  }
}
