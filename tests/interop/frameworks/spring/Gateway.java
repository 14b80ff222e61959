import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;

/** A Spring Cloud Gateway that forwards /NAME/ to the service NAME. */
@EnableAutoConfiguration
public class Gateway {
  public static void main(String[] settings) {
    System.setProperty("spring.cloud.gateway.server.webflux.discovery.locator.enabled", "true");
    SpringApplication.run(Gateway.class, settings);
  }
}
