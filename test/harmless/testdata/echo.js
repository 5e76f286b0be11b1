// Usage: node echo.js PROTOCOL:PORT...
// It serves http1 and http2, and answers with all that it has seen of a request.
const crypto = require('crypto');
const http = require('http');
const http2 = require('http2');

function echo(req, res) {
  const sum = crypto.createHash('sha256');
  const socket = req.socket;
  if (req.url === '/hints') res.writeEarlyHints({link: '</a.css>; rel=preload'});
  req.on('error', () => {}).on('data', data => sum.update(data)).on('end', () => {
    if (req.url === '/reset') return req.stream ? req.stream.close(http2.constants.NGHTTP2_HTTP_1_1_REQUIRED) : socket.resetAndDestroy();
    if (req.url === '/close' && !req.stream) return socket.end();
    res.setHeader('Set-Cookie', ['a=1', 'b=2']);
    // One write, because Node.js joins chunks or not, depending on the timing.
    const seen = JSON.stringify([socket.remoteAddress, req.method, req.url, req.httpVersion, req.rawHeaders, req.rawTrailers]);
    res.write(seen + (req.url === '/large' ? 'x'.repeat(300000) : ''));
    res.addTrailers({Sum: sum.digest('hex')});
    res.end();
  });
}

const servers = {
  http1: () => http.createServer({keepAliveTimeout: 0}, echo).on('upgrade', (req, socket) => {
    socket.on('error', () => {}).write('HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n');
    socket.pipe(socket);
  }),
  http2: () => http2.createServer({settings: {enableConnectProtocol: true, maxConcurrentStreams: 77}}, echo).on('connect', echo),
};

for (const address of process.argv.slice(2)) {
  const [protocol, port] = address.split(':');
  servers[protocol]().listen(Number(port));
}
