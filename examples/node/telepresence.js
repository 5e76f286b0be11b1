// Answers a workload's requests that have the header "x-example: node", through the
// Telepresence contract. Other requests still reach the workload.
//
// Usage: node telepresence.js WORKLOAD
import http from 'node:http';
import { Duplex } from 'node:stream';
import { call, connect, loadContext, loadProto, watch } from './trivet.js';

const [workload] = process.argv.slice(2);
const { namespace = 'default', ...cluster } = loadContext();
const { Manager } = loadProto('telepresence/managersvc/manager_service.proto').telepresence.manager;
const manager = connect(Manager, cluster);
const server = http.createServer((request, response) => response.end('hello from Node\n'));

// The first byte of a tunnel message is its type.
const DATA = 0, STREAM_INFO = 1, CLOSE_SEND = 3, DIAL_OK = 4, DISCONNECT = 6;

// openTunnel accepts an intercepted connection and returns it as a stream of bytes.
function openTunnel(sessionId, connId) {
  const tunnel = manager.Tunnel();
  const send = (type, body = [], done) => tunnel.write({ payload: Buffer.concat([Buffer.of(type), Buffer.from(body)]) }, done);
  // Version 2, two unused timeouts, and the two IDs with their lengths. The numbers are
  // varints, which take one byte below 128.
  send(STREAM_INFO, [2, 0, 0, connId.length, ...connId, sessionId.length, ...Buffer.from(sessionId)]);
  send(DIAL_OK);

  const socket = new Duplex({
    read: () => tunnel.resume(),
    write: (data, encoding, done) => send(DATA, data, done),
    final: (done) => tunnel.end(done),
  });
  tunnel.on('data', ({ payload }) => {
    if (payload[0] === DATA && !socket.push(payload.subarray(1))) tunnel.pause();
    if (payload[0] === CLOSE_SEND || payload[0] === DISCONNECT) socket.push(null);
  });
  tunnel.on('end', () => socket.push(null));
  tunnel.on('error', (err) => socket.destroy(err));
  socket.on('close', () => tunnel.end());
  return socket;
}

// The servers replicate the session and its intercept, so both outlive any one of them.
const name = 'node-example';
const session = await call(manager, 'ArriveAsClient', { name, namespace, installId: name, product: 'telepresence', version: '2.20.2' });
setInterval(() => call(manager, 'Remain', { session }), 5000);
for (const signal of ['SIGINT', 'SIGTERM']) {
  process.once(signal, () => call(manager, 'Depart', session).then(() => process.exit()));
}

watch(() => manager.WatchDial(session), ({ connId }) => server.emit('connection', openTunnel(session.sessionId, connId)));
watch(() => manager.WatchIntercepts(session), ({ intercepts }) => {
  for (const { disposition, message } of intercepts) console.log(`the intercept is ${disposition} ${message}`);
});
await call(manager, 'CreateIntercept', {
  session,
  interceptSpec: {
    name,
    namespace,
    client: name,
    agent: workload,
    mechanism: 'http',
    headerFilters: { 'x-example': 'node' },
    // The contract wants a local address. This client serves the connections itself.
    targetHost: '127.0.0.1',
    targetPort: 8080,
  },
});
