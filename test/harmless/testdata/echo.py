"""Usage: python3 echo.py PORT...

It answers with all that Python's own server has seen of a request.
"""
import hashlib
import http.server
import sys
import threading


class Echo(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def read_body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", "0")))
        body = b""
        while size := int(self.rfile.readline().split(b";")[0], 16):
            body += self.rfile.read(size) + self.rfile.readline()
        while line := self.rfile.readline().strip():
            body += line
        return body

    def echo(self) -> None:
        seen = [self.client_address[0], self.raw_requestline, self.headers.items(), hashlib.sha256(self.read_body()).hexdigest()]
        body = repr(seen).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *args: object) -> None:
        pass

    do_GET = do_HEAD = do_POST = do_OPTIONS = echo


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def server_bind(self) -> None:
        self.socket.bind(self.server_address)  # without a lookup of the host's name


for port in sys.argv[1:]:
    threading.Thread(target=Server(("", int(port)), Echo).serve_forever).start()
