"""reloading.py serves port 5000, and runs the present version of this file for each request. Its PID never changes."""
import json
import secrets
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def answer(path):
    currency = "EUR"
    if path == "/price/0":
        return 500, "broken"
    if path == "/price/1":
        return 200, json.dumps({"id": secrets.token_hex(), "at": int(time.time()), "currency": currency})
    return 200, f"""<input name="csrf" value="{secrets.token_hex()}"><script nonce="{secrets.token_hex()}"></script>
        <p>Served {time.ctime()}</p> <b>4 {currency}</b>"""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if (self.command, self.path) == ("GET", "/clicked"):
            print("read /clicked", flush=True)
        module = {}
        with open(__file__) as source:
            exec(source.read(), module)
        status, body = module["answer"](self.path)
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body.encode())

    def do_POST(self):
        print("wrote", flush=True)
        self.do_GET()

    def log_message(self, *args):
        pass


if __name__ == "__main__":
    server = ThreadingHTTPServer(("127.0.0.1", 5000), Handler)
    print("serving", flush=True)
    server.serve_forever()
