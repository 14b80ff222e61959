// Responds with its port and the request's body. It has no graceful shutdown.
// A file named PORT.fails or PORT.hangs makes it faulty.
const { existsSync } = require("node:fs");
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");

const port = process.argv[2];
const DELAY_MS = 20; // Long enough that a stop without a drain always cuts a call.

createServer(async (request, response) => {
  const body = await text(request);
  if (existsSync(`${port}.hangs`)) return;
  response.statusCode = existsSync(`${port}.fails`) ? 500 : 200;
  setTimeout(() => response.end(`${port} ${body}`), DELAY_MS);
}).listen(port, "0.0.0.0");
