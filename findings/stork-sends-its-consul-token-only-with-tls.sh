#!/usr/bin/env bash
# SmallRye Stork 2.7.9: the Consul discovery ignores acl-token unless ssl is true, and logs nothing
# about it. A lookup at a local agent over plain HTTP is therefore anonymous.
#
# Observed: the request has neither the header X-Consul-Token nor a token in its URL. The Vert.x
# client that Stork uses does send the header over plain HTTP.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
dependency() {
    echo "<dependency><groupId>$1</groupId><artifactId>$2</artifactId><version>$3</version></dependency>"
}
cat >pom.xml <<XML
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    $(dependency io.smallrye.stork stork-service-discovery-consul 2.7.9)
    $(dependency jakarta.enterprise jakarta.enterprise.cdi-api 4.1.0)
    $(dependency org.slf4j slf4j-simple 2.0.17)
  </dependencies>
</project>
XML
mvn -q -B dependency:copy-dependencies -DoutputDirectory=lib
cat >Finding.java <<'JAVA'
import io.smallrye.stork.Stork;
import io.smallrye.stork.api.ServiceDefinition;
import io.smallrye.stork.servicediscovery.consul.ConsulConfiguration;
import io.vertx.core.Vertx;
import io.vertx.ext.consul.*;
import java.net.*;
import java.util.Scanner;

public class Finding {
  static boolean receivesToken(ServerSocket listener) throws Exception {
    var request = new Scanner(listener.accept().getInputStream()).useDelimiter("\r\n\r\n").next();
    System.out.println(request + "\n");
    return request.contains("example-token");
  }

  public static void main(String[] arguments) throws Exception {
    var listener = new ServerSocket(0, 2, InetAddress.getByName("127.0.0.1"));
    int port = listener.getLocalPort();

    var options = new ConsulClientOptions().setHost("127.0.0.1").setPort(port);
    ConsulClient.create(Vertx.vertx(), options.setAclToken("example-token"))
        .healthServiceNodes("vertx", true);
    boolean vertx = receivesToken(listener);

    var settings = new ConsulConfiguration().withConsulHost("127.0.0.1").withConsulPort("" + port);
    Stork.initialize();
    Stork.getInstance()
        .defineIfAbsent("stork", ServiceDefinition.of(settings.withAclToken("example-token")))
        .getService("stork").getInstances().subscribeAsCompletionStage();
    boolean stork = receivesToken(listener);

    System.out.println("Token sent: vertx=" + vertx + " stork=" + stork);
    System.exit(vertx && !stork ? 0 : 1);
  }
}
JAVA
timeout 120 java -cp 'lib/*' Finding.java
