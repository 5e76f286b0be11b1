// The Node service of shop.Mixed, which says what it serves.
const { once } = require("node:events");
const fs = require("node:fs");
const http = require("node:http");
const https = require("node:https");
const net = require("node:net");
const { Pool } = require("../cart/node_modules/pg");

const db = new Pool({ connectionString: process.env.DATABASE_URL, max: 2 });

async function query(name, text) {
  const client = await db.connect();
  const call = `postgres ${text.slice(0, 6)}`;
  try {
    await client.query({ name, text, values: [1] });
    return [200, call];
  } catch (error) {
    return [500, `${call} ${error.code}`];
  } finally {
    client.release();
  }
}

async function redis(...words) {
  const socket = net.connect(6379, "kv");
  socket.write(`*${words.length}\r\n` + words.map((word) => `$${word.length}\r\n${word}\r\n`).join(""));
  const [reply] = await once(socket, "data");
  socket.destroy();
  const code = /^-(\w+)/.exec(reply)?.[1];
  return [code ? 500 : 200, `redis ${words[0]} ${code ?? ""}`];
}

async function relay(id, from) {
  const headers = { traceparent: from.headers.traceparent, "x-id": `relay-${id}` };
  const request = (from.socket.encrypted ? https : http).get({ host: "ingress", path: `/file/${id}`, headers, rejectUnauthorized: false });
  const [response] = await once(request, "response");
  await once(response.resume(), "end");
  return [200, `http GET ${response.statusCode}`];
}

const actions = {
  relay,
  read: () => query("read", "SELECT name FROM products WHERE id = $1"),
  conflict: () => query("conflict", "INSERT INTO products VALUES ($1, 'secret')"),
  cache: () => redis("GET", "secret"),
  miscount: () => redis("INCRBY", "secret", "secret"),
  missing: () => [404, ""],
};

async function handle(request, response) {
  const [, action, id, size] = request.url.split(/\/|\?size=/);
  await once(request.resume(), "end");
  const [status, call] = (await actions[action]?.(id, request)) ?? [200, ""];
  console.log(`${id} ${status} ${call}`);
  response.writeHead(status).end("x".repeat(size)); // chunked
}

const pem = fs.readFileSync("/app/tls.pem");
https.createServer({ key: pem, cert: pem, keepAliveTimeout: 3_600_000 }, handle).listen(8443);
http.createServer({ keepAliveTimeout: 3_600_000 }, handle).listen(8080);
