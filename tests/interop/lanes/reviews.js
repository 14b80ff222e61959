// An HTTP service that calls the gRPC service "orders" through xDS. Only OpenTelemetry passes the
// baggage on. The program reads the mark merely to report it.
const { propagation } = require("@opentelemetry/api");
const { registerInstrumentations } = require("@opentelemetry/instrumentation");
const { GrpcInstrumentation } = require("@opentelemetry/instrumentation-grpc");
const { HttpInstrumentation } = require("@opentelemetry/instrumentation-http");
const { NodeTracerProvider } = require("@opentelemetry/sdk-trace-node");

new NodeTracerProvider().register();
registerInstrumentations({ instrumentations: [new HttpInstrumentation(), new GrpcInstrumentation()] });

const grpc = require("@grpc/grpc-js");
require("@grpc/grpc-js-xds").register();

const same = (bytes) => bytes;
const get = {
  path: "/t.Orders/Get", requestStream: false, responseStream: false,
  requestSerialize: same, requestDeserialize: same,
  responseSerialize: same, responseDeserialize: same,
};
const Orders = grpc.makeGenericClientConstructor({ get }, "Orders");
const orders = new Orders("xds:///orders.service.staging.ns", grpc.credentials.createInsecure());

require("http").createServer((_, response) => {
  const mark = propagation.getActiveBaggage()?.getEntry("waypost-lane")?.value ?? "";
  orders.get(Buffer.alloc(0), (error, rest) => {
    response.end(`reviews:${process.env.WAYPOST_LANE ?? ""}:${mark} ${error ?? rest}`);
  });
}).listen(Number(process.argv[2]), "127.0.0.1");
