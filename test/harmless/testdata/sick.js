// Usage: node sick.js BACKLOG PROTOCOL:PORT...
// It serves http1, http2 and tcp. The path of a request, or the first line on tcp, says how to misbehave.
const http = require('http');
const http2 = require('http2');
const net = require('net');

const [backlog, ...addresses] = process.argv.slice(2);
// A pause is longer than the 2 s for which trivet waits for a head.
const pauseMs = 3000;

// act reads input and writes to output, which are on socket.
function act(path, input, output, socket) {
  let size = 0;
  const whenRead = then => input.on('data', data => size += data.length).on('end', then).resume();
  input.on('error', () => {});
  switch (path) {
    case '/read-slowly':
      input.pause();
      return setTimeout(() => whenRead(() => output.end(`${size}`)), pauseMs);
    case '/answer-slowly':
      return whenRead(() => setTimeout(() => {
        output.write('first');
        setTimeout(() => output.end('last'), pauseMs);
      }, pauseMs));
    case '/half-close':
      return whenRead(() => socket.end());
    case '/reset':
      return whenRead(() => socket.resetAndDestroy());
    case '/cut':
    case '/cut-cleanly':
      return whenRead(() => {
        output.write('first');
        setTimeout(() => path === '/cut' ? socket.resetAndDestroy() : socket.end(), pauseMs);
      });
    case '/hang':
      return whenRead(() => console.log('hanging'));
    default:
      return whenRead(() => output.end(`${size}`));
  }
}

const servers = {
  http1: () => http.createServer((req, res) => act(req.url, req, res, req.socket)),
  http2: () => {
    const sockets = new Map(); // a stream hides its own
    const name = socket => `${socket.remoteAddress} ${socket.remotePort}`;
    return http2.createServer((req, res) => act(req.url, req, res, sockets.get(name(req.socket))))
      .prependListener('connection', socket => sockets.set(name(socket), socket));
  },
  tcp: () => net.createServer({allowHalfOpen: true}, socket => {
    socket.on('error', () => {}).once('data', data => {
      const end = data.indexOf('\n');
      socket.pause().unshift(data.subarray(end + 1));
      act(data.toString('latin1', 1, end), socket, socket, socket);
    });
  }),
};

for (const address of addresses) {
  const [protocol, port] = address.split(':');
  servers[protocol]().listen({port: Number(port), backlog: Number(backlog)});
}
