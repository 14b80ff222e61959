// An ordinary JavaScript gRPC service that contains no Waypost-specific code.
// It responds with $NAME, or fails if $FAILS is set. With $CATALOG_ADDR, it calls that address instead.
const grpc = require("@grpc/grpc-js");

const { CATALOG_ADDR, FAILS, HOST = "127.0.0.1", NAME, PORT } = process.env;
const same = (bytes) => bytes;
const method = {
  path: "/test.Echo/Who", requestStream: false, responseStream: false,
  requestSerialize: same, requestDeserialize: same,
  responseSerialize: same, responseDeserialize: same,
};
const Echo = grpc.makeGenericClientConstructor({ who: method }, "Echo");
const catalog = CATALOG_ADDR && new Echo(CATALOG_ADDR, grpc.credentials.createInsecure());

function who(call, respond) {
  if (FAILS) respond({ code: grpc.status.INTERNAL, details: "broken" });
  else if (catalog) catalog.who(call.request, { deadline: call.getDeadline() }, respond);
  else respond(null, Buffer.from(NAME));
}

const server = new grpc.Server();
server.addService(Echo.service, { who });
server.bindAsync(`${HOST}:${PORT}`, grpc.ServerCredentials.createInsecure(), (error) => {
  if (error) throw error;
});
