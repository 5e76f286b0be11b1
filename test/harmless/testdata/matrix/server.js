// Usage: node server.js PROTOCOL:PORT...
// It is a server of the matrix; see matrix_servers_test.go.
import { hash } from 'node:crypto';
import http from 'node:http';
import http2 from 'node:http2';
import { buffer } from 'node:stream/consumers';
import grpc from '@grpc/grpc-js';

const maxStreams = 100;

function log(id, peer, method, target, body) {
  console.log(id ?? '-', peer, method, target, hash('sha256', body));
}

async function echo(req, res) {
  const peer = `${req.socket.remoteAddress}:${req.socket.remotePort}`;
  const body = await buffer(req).catch(() => null);
  if (body !== null) {
    log(req.headers['x-id'], peer, req.method, req.url, body);
    res.end(body);
  }
}

function echoCall(call, respond) {
  log(call.metadata.get('x-id')[0], call.getPeer(), 'POST', call.getPath(), call.request);
  respond(null, call.request);
}

const listeners = {
  http1: port => http.createServer({ keepAliveTimeout: 0 }, echo).listen(port, '0.0.0.0'),
  http2: port => http2.createServer({ settings: { maxConcurrentStreams: maxStreams } }, echo).listen(port, '0.0.0.0'),
  grpc: port => {
    const server = new grpc.Server({ 'grpc.max_concurrent_streams': maxStreams });
    server.register('/matrix.Echo/Call', echoCall, bytes => bytes, bytes => bytes, 'unary');
    server.bindAsync(`0.0.0.0:${port}`, grpc.ServerCredentials.createInsecure(), err => {
      if (err) throw err;
    });
  },
};

for (const arg of process.argv.slice(2)) {
  const [protocol, port] = arg.split(':');
  listeners[protocol](Number(port));
}
