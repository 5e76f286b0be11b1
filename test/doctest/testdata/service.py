"""service.py HOST PORT [UPSTREAM] serves from a worker process. /price/0 fails unless FIXED is set."""
import ctypes
import os
import signal
import sys
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        status, body = 200, b"price 4\n"
        if len(sys.argv) > 3:
            upstream = HTTPConnection(sys.argv[3])
            upstream.request("GET", self.path)
            response = upstream.getresponse()
            status, body = response.status, response.read()
        elif self.path == "/price/0":
            status, body = (200, b"fixed\n") if "FIXED" in os.environ else (500, b"broken\n")
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args):
        pass


server = ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Handler)
print("serving", flush=True)
if os.fork() == 0:
    PR_SET_PDEATHSIG = 1
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    server.serve_forever()
os.wait()
