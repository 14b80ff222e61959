// The shipping service (Node) quotes a fee. It calls the catalog through the local proxy.

import { createServer } from "node:http";

const FEE_CENTS = 490;
const FREE_FROM_CENTS = 5000;

async function quote(request) {
  const order = new URL(request.url, "http://shipping").searchParams;
  const response = await fetch(`${process.env.CATALOG_URL}/products/${Number(order.get("product"))}`, {
    signal: AbortSignal.timeout(5000),
  });
  if (!response.ok) throw new Error(`The catalog responded with ${response.status}.`);
  const total = (await response.json()).cents * Number(order.get("quantity"));
  return { cents: total >= FREE_FROM_CENTS ? 0 : FEE_CENTS };
}

createServer(async (request, response) => {
  try {
    const body = JSON.stringify(await quote(request));
    response.writeHead(200, { "Content-Type": "application/json" }).end(body);
  } catch (error) {
    console.error(error);
    response.writeHead(502).end();
  }
}).listen(process.env.PORT ?? 0, "127.0.0.1");
