// An ordinary JavaScript gRPC client that contains no Waypost-specific code.
// Each input line is a number of calls to make, and a "|" before each of their session headers.
// The program prints the provider that served each call.
const grpc = require("@grpc/grpc-js");
require("@grpc/grpc-js-xds").register();

const same = (bytes) => bytes;
const method = {
  path: "/test.Echo/Who", requestStream: false, responseStream: false,
  requestSerialize: same, requestDeserialize: same,
  responseSerialize: same, responseDeserialize: same,
};
const Echo = grpc.makeGenericClientConstructor({ who: method }, "Echo");
const client = new Echo(process.argv[2], grpc.credentials.createInsecure());

const call = (sessions) => new Promise((done) => {
  const metadata = new grpc.Metadata();
  for (const value of sessions) metadata.add("session", value);
  const deadline = Date.now() + 5000;
  client.who(Buffer.alloc(0), metadata, { deadline }, (error, provider) => {
    done(error ? `${grpc.status[error.code]}: ${error.details}` : provider.toString());
  });
});

const lines = require("readline").createInterface({ input: process.stdin });
(async () => {
  for await (const line of lines) {
    const counts = {};
    const [calls, ...sessions] = line.split("|");
    for (let count = Number(calls); count > 0; count--) {
      const provider = await call(sessions);
      counts[provider] = (counts[provider] || 0) + 1;
    }
    process.stdout.write(JSON.stringify(counts) + "\n");
  }
  process.exit(0);
})();
