// What every client needs: the protos, a connection to the servers, and retries.
import { randomUUID } from 'node:crypto';
import fs from 'node:fs';
import path from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { promisify } from 'node:util';
import grpc from '@grpc/grpc-js';
import protoLoader from '@grpc/proto-loader';
import YAML from 'yaml';

// loadProto loads a file of the repository's proto directory.
export function loadProto(file) {
  const includeDirs = [fileURLToPath(new URL('../../proto', import.meta.url))];
  return grpc.loadPackageDefinition(protoLoader.loadSync(file, { includeDirs, enums: String, defaults: true }));
}

// loadContext returns the servers, the credentials directory and the namespace that
// "trivet dev" or "trivet login" has saved.
export function loadContext() {
  if (!process.env.TRIVET_CONFIG) throw new Error('TRIVET_CONFIG is not set; start "trivet dev" and source .trivet/env');
  const file = YAML.parse(fs.readFileSync(process.env.TRIVET_CONFIG, 'utf8'));
  return file.contexts.find((context) => context.name === file.currentContext);
}

// connect returns a client that uses any server that is up. Servers are given as IP:PORT.
export function connect(Service, { servers, credentials }) {
  const read = (name) => fs.readFileSync(path.join(credentials, name));
  const tls = grpc.credentials.createSsl(read('ca.crt'), read('tls.key'), read('tls.crt'));
  return new Service(`ipv4:${servers.join(',')}`, tls, {
    // Every server's certificate has this name.
    'grpc.ssl_target_name_override': 'server.trivet',
    'grpc.default_authority': 'server.trivet',
    // Notice a server that falls silent.
    'grpc.keepalive_time_ms': 10_000,
  });
}

// retry calls attempt again whenever it loses its server. gRPC connects to another one, but
// does not repeat calls or reopen streams.
async function retry(attempt) {
  for (;;) {
    try {
      return await attempt();
    } catch (err) {
      if (err.code !== grpc.status.UNAVAILABLE) throw err;
      console.error(`retrying: ${err.details}`);
      await sleep(200);
    }
  }
}

const writer = randomUUID();
const pending = new Set();
let calls = 0;

// call makes a unary call, with retries. Its number lets the servers apply a write only once.
export function call(client, method, request) {
  const number = ++calls;
  pending.add(number);
  const metadata = new grpc.Metadata();
  metadata.set('trivet-request', `${writer}/${number}/${Math.min(...pending)}`);
  return retry(() => promisify(client[method]).call(client, request, metadata)).finally(() => pending.delete(number));
}

// watch passes each message of the stream that open returns to handle, with retries.
export function watch(open, handle) {
  return retry(async () => {
    for await (const message of open()) handle(message);
  });
}
