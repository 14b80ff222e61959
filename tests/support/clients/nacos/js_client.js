// A client that uses npm's nacos. See programs.py for its commands.
const readline = require("readline");
const { NacosNamingClient } = require("nacos");

async function main(servers, port) {
  // This library cannot log in, but it sends the user info of an address as Basic authentication.
  const login = process.env.PASSWORD ? `shop:${process.env.PASSWORD}@` : "";
  const serverList = servers.split(",").map((server) => login + server);
  const naming = new NacosNamingClient({ logger: new console.Console(process.stderr), serverList });
  await naming.ready();
  const me = { ip: "127.0.0.1", port, weight: 3, metadata: { colour: "red" } };
  let pushed = [];
  naming.subscribe("shop", (hosts) => (pushed = hosts));
  for await (const line of readline.createInterface({ input: process.stdin })) {
    let hosts = pushed;
    if (line === "register") await naming.registerInstance("shop", me);
    if (line === "leave") await naming.deregisterInstance("shop", me);
    if (line === "find") hosts = await naming.getAllInstances("shop", "DEFAULT_GROUP", "", false);
    console.log("ports", hosts.filter((host) => host.healthy).map((host) => host.port));
  }
}

main(process.argv[2], Number(process.argv[3]));
