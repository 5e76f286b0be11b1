// Usage: node app.js IDLE_SECONDS PORT_OR_PATH...
// It answers like app.py.
const crypto = require('crypto');
const http = require('http');

const [idleSeconds, ...addresses] = process.argv.slice(2);
let connections = 0;

function serve(req, res) {
  const sum = crypto.createHash('sha256');
  req.on('data', data => sum.update(data));
  req.on('end', () => {
    console.log(req.url);
    // Some versions of Node add a second to keepAliveTimeout.
    res.on('finish', () => req.socket.setTimeout(idleSeconds * 1000));
    res.statusCode = req.headers['x-dev'] === 'fail' ? 500 : 200;
    req.socket.id ??= ++connections;
    res.setHeader('X-Conn', req.headers['x-conn'] ?? req.socket.id);
    res.end(`${req.url} ${sum.digest('hex')}`);
  });
}

for (const address of addresses) {
  http.createServer(serve).listen(Number(address) || address);
}
