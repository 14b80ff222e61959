// The counterpart of lifecycle_app.py. Like most small Node programs, it dies on SIGTERM.
const fs = require("fs");

function when(condition, action) {
  condition() ? action() : setTimeout(when, 20, condition, action);
}

const server = require("http").createServer((request, response) => {
  if (request.url === "/hold") {
    fs.writeFileSync("holding", "");
    when(() => !fs.existsSync("holding"), () => response.end("ok"));
  } else if (request.url === "/events") {
    setInterval(() => response.write("event"), 200);
  } else {
    response.end("ok");
  }
});
server.keepAliveTimeout = 0;
when(() => fs.existsSync("start"), () => server.listen(process.env.PORT, "127.0.0.1"));
