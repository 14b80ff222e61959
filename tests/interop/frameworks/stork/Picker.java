import io.smallrye.stork.Stork;
import io.smallrye.stork.api.ServiceDefinition;
import io.smallrye.stork.servicediscovery.consul.ConsulConfiguration;
import java.util.Scanner;

/** For each line of input, prints the port of the instance that Stork picks. */
public class Picker {
  public static void main(String[] arguments) {
    var name = arguments[0];
    var consul =
        new ConsulConfiguration()
            .withConsulHost(arguments[1])
            .withConsulPort(arguments[2])
            .withAclToken(arguments[3])
            .withSsl("true")
            .withVerifyHost("true")
            .withTrustStorePath(arguments[4])
            .withTrustStorePassword(arguments[5])
            // With TLS, Stork opens a key store even if none is configured.
            .withKeyStorePath(arguments[4])
            .withKeyStorePassword(arguments[5])
            .withRefreshPeriod("1S");
    Stork.initialize();
    var service =
        Stork.getInstance().defineIfAbsent(name, ServiceDefinition.of(consul)).getService(name);
    for (var lines = new Scanner(System.in); lines.hasNextLine(); lines.nextLine()) {
      System.out.println(service.selectInstance().await().indefinitely().getPort());
    }
  }
}
