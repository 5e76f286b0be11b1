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

const protoDir = fileURLToPath(new URL('../../proto', import.meta.url));

// loadProto loads a file of the repository's proto directory.
export function loadProto(file) {
  return grpc.loadPackageDefinition(protoLoader.loadSync(file, { includeDirs: [protoDir], enums: String, defaults: true }));
}

// loadContext returns the servers, the credentials directory and the namespace that
// "trivet dev" or "trivet login" has saved. Under "trivet connect --api", it returns the
// address of a socket instead.
export function loadContext() {
  if (process.env.TRIVET_API) return { socket: process.env.TRIVET_API, namespace: process.env.TRIVET_NAMESPACE };
  if (!process.env.TRIVET_CONFIG) throw new Error('TRIVET_CONFIG is not set; run this under "trivet connect --api", or start "trivet dev" and source ~/.local/state/trivet/dev/env');
  const file = YAML.parse(fs.readFileSync(process.env.TRIVET_CONFIG, 'utf8'));
  return file.contexts.find((context) => context.name === file.currentContext);
}

// connect returns a client that uses the servers that are up. Servers are given as IP:PORT.
export function connect(Service, { servers, credentials, socket }) {
  const read = (name) => fs.readFileSync(path.join(credentials, name));
  const config = fs.readFileSync(path.join(protoDir, 'service-config.json'), 'utf8');
  if (socket) return new Service(socket, grpc.credentials.createInsecure(), { 'grpc.service_config': config });
  // grpc-js has no health checks, so a server that is cut off must refuse the calls instead.
  const metadata = new grpc.Metadata();
  metadata.set('trivet-require-leader', 'true');
  const tls = grpc.credentials.combineChannelCredentials(
    grpc.credentials.createSsl(read('ca.crt'), read('tls.key'), read('tls.crt')),
    grpc.credentials.createFromMetadataGenerator((_, done) => done(null, metadata)),
  );
  return new Service(`ipv4:${servers.join(',')}`, tls, { 'grpc.service_config': config, ...JSON.parse(config).channelArguments });
}

// retry calls attempt again whenever it loses its server. gRPC retries a call only a few
// times, and does not reopen a stream.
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
