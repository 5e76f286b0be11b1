// An HTTPS server or client; see tls_test.go.
const fs = require("fs"), https = require("https"), readline = require("readline");
const [role, port] = process.argv.slice(2);

function get(agent, i, phase) {
  const options = { agent, port, host: `127.0.2.${i}`, localAddress: `127.0.1.${i}`, path: `/${phase}/${"_abcdefgh"[i]}` };
  return new Promise((resolve) => https.get(options, (response) => response.resume().on("end", resolve)));
}

async function client() {
  let agent;
  for await (const phase of readline.createInterface({ input: process.stdin })) {
    if (phase != "old") agent = new https.Agent({ keepAlive: true, rejectUnauthorized: false, maxCachedSessions: 0 });
    await Promise.all([1, 2, 3, 4, 5, 6, 7, 8].map(async (i) => {
      for (let n = 0; n < 10; n++) await get(agent, i, phase);
    }));
    console.log();
  }
}

if (role == "client") {
  client();
} else {
  const pem = fs.readFileSync("server.pem"), body = fs.readFileSync("body");
  const server = https.createServer({ key: pem, cert: pem }, (request, response) => setImmediate(() => response.end(body)));
  server.keepAliveTimeout = server.headersTimeout = 0;
  server.listen(port, "0.0.0.0");
}
