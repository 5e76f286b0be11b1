"""An HTTPS server or client; see tls_test.go. asyncio gives OpenSSL no socket."""
import asyncio
import http.client
import http.server
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor

role, port = sys.argv[1], int(sys.argv[2])
body = open("body", "rb").read()
numbers = range(1, 9)
if role.endswith("server"):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("server.pem")
else:
    context = ssl._create_unverified_context()


def path(phase, i):
    return f"/{phase}/{'_abcdefgh'[i]}"


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    timeout = 600  # or else it waits inside SSL_read_ex, where a new probe cannot see it return

    def do_GET(self):
        self.send_response_only(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


def server():
    http.server.ThreadingHTTPServer.request_queue_size = 64
    s = http.server.ThreadingHTTPServer(("0.0.0.0", port), Handler, bind_and_activate=False)
    s.socket.bind(s.server_address)
    s.server_activate()
    s.socket = context.wrap_socket(s.socket, server_side=True, do_handshake_on_connect=False)
    s.handle_error = lambda *_: None
    s.serve_forever()


def blocking_server():
    Handler.timeout = None
    server()


def client():
    def run(i):
        if phase != "old":
            conns[i] = http.client.HTTPSConnection(f"127.0.2.{i}", port, source_address=(f"127.0.1.{i}", 0), context=context)
        for _ in range(10):
            conns[i].request("GET", path(phase, i))
            conns[i].getresponse().read()

    conns = {}
    for phase in map(str.strip, sys.stdin):
        list(ThreadPoolExecutor(8).map(run, numbers))
        print(flush=True)


async def asyncio_server():
    async def serve(reader, writer):
        async for line in reader:
            if line == b"\r\n":
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body)

    await (await asyncio.start_server(serve, "0.0.0.0", port, ssl=context)).serve_forever()


async def asyncio_client():
    async def run(i):
        if phase != "old":
            conns[i] = await asyncio.open_connection(f"127.0.2.{i}", port, local_addr=(f"127.0.1.{i}", 0), ssl=context)
        reader, writer = conns[i]
        for _ in range(10):
            writer.write(f"GET {path(phase, i)} HTTP/1.1\r\nHost: shop\r\n\r\n".encode())
            await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(len(body))

    conns = {}
    for phase in map(str.strip, sys.stdin):
        await asyncio.gather(*map(run, numbers))
        print(flush=True)


result = globals()[role]()
if result:
    asyncio.run(result)
