// Usage: node client.js SERVICE_CONFIG
// It is a driver of the matrix; see matrix_drivers_test.go.
import { once } from 'node:events';
import http from 'node:http';
import http2 from 'node:http2';
import { createInterface } from 'node:readline';
import { text } from 'node:stream/consumers';
import { create, createFileRegistry, fromBinary, toBinary } from '@bufbuild/protobuf';
import { EmptySchema, FileDescriptorProtoSchema } from '@bufbuild/protobuf/wkt';
import { createClient } from '@connectrpc/connect';
import { createGrpcTransport, Http2SessionManager } from '@connectrpc/connect-node';
import grpc from '@grpc/grpc-js';

const serviceConfig = process.argv[2];

function describe(status, body) {
  return status === 200 ? `answered ${body}` : `status ${status}`;
}

function openHTTP1(address) {
  const agent = new http.Agent({ keepAlive: true });
  return {
    async call(target, headers, body) {
      const req = http.request(`http://${address}${target}`, { method: 'POST', headers, agent });
      req.on('error', () => {}); // after the head, the response reports it
      const [res] = await once(req.end(body), 'response');
      return describe(res.statusCode, await text(res));
    },
    close: () => agent.destroy(),
  };
}

function openHTTP2(address) {
  let session;
  return {
    async call(target, headers, body) {
      if (!session || session.closed || session.destroyed) {
        session = http2.connect(`http://${address}`);
        session.on('error', () => {}); // its streams report it
      }
      const stream = session.request({ ':method': 'POST', ':path': target, ...headers });
      let status;
      stream.on('response', head => (status = head[':status']));
      const answer = await text(stream.end(body));
      return status ? describe(status, answer) : `failed stream ended with code ${stream.rstCode}`;
    },
    close: () => session?.destroy(),
  };
}

function openGRPC(address, options) {
  const client = new grpc.Client(address, grpc.credentials.createInsecure(), {
    'grpc.use_local_subchannel_pool': 1,
    'grpc.enable_http_proxy': 0,
    ...options,
  });
  return {
    call(target, headers, body) {
      const { promise, resolve, reject } = Promise.withResolvers();
      const respond = (err, answer) => (err ? reject(err) : resolve(`answered ${answer}`));
      client.makeUnaryRequest(target, Buffer.from, String, body, grpc.Metadata.fromHttp2Headers(headers), respond);
      return promise;
    },
    close: () => client.close(),
  };
}

const echoFile = create(FileDescriptorProtoSchema, {
  name: 'matrix.proto',
  package: 'matrix',
  syntax: 'proto3',
  dependency: ['google/protobuf/empty.proto'],
  service: [{ name: 'Echo', method: [{ name: 'Call', inputType: '.google.protobuf.Empty', outputType: '.google.protobuf.Empty' }] }],
});
const echoService = createFileRegistry(echoFile, () => EmptySchema.file).getService('matrix.Echo');

function openConnect(address) {
  const baseUrl = `http://${address}`;
  const sessionManager = new Http2SessionManager(baseUrl);
  const client = createClient(echoService, createGrpcTransport({ baseUrl, sessionManager }));
  return {
    async call(target, headers, body) {
      const answer = await client.call(fromBinary(EmptySchema, Buffer.from(body)), { headers });
      return `answered ${Buffer.from(toBinary(EmptySchema, answer))}`;
    },
    close: () => sessionManager.abort(),
  };
}

const libraries = {
  http1: openHTTP1,
  http2: openHTTP2,
  grpc: address => openGRPC(address, { 'grpc.enable_retries': 0 }),
  retries: address => openGRPC(address, { 'grpc.service_config': serviceConfig }),
  connect: openConnect,
};
const sessions = new Map();

async function call(session, id, target, key, body) {
  const headers = key === '-' ? { 'x-id': id } : { 'x-id': id, trivet: key };
  const outcome = await session.call(target, headers, body).catch(err => `failed ${err}`);
  console.log(id, outcome.replaceAll('\n', ' '));
}

for await (const line of createInterface({ input: process.stdin })) {
  const [verb, name, ...args] = line.split(' ');
  if (verb === 'open') {
    sessions.set(name, libraries[args[0]](args[1]));
  } else if (verb === 'call') {
    call(sessions.get(name), ...args);
  } else {
    sessions.get(name).close();
    sessions.delete(name);
  }
}
