"""The Python service of shop.Mixed, which says what it serves."""

import contextlib
import http.client
import http.server
import os
import ssl
import threading

import psycopg2
import pymysql

postgres = psycopg2.connect(os.environ["DATABASE_URL"])
postgres.autocommit = True
mysql = pymysql.connect(host="mariadb", database="shop", autocommit=True)
lock = threading.Lock()
STATEMENTS = {
    "read": ("postgres", postgres, "SELECT name FROM products WHERE id = 1"),
    "conflict": ("postgres", postgres, "INSERT INTO products VALUES (1, 'secret')"),
    "stock": ("mysql", mysql, "SELECT name FROM stock WHERE id = 1"),
    "restock": ("mysql", mysql, "INSERT INTO stock VALUES (1, 'secret')"),
}


def query(protocol, db, sql):
    try:
        with lock, db.cursor() as cursor:
            cursor.execute(sql)
        return 200, f"{protocol} {sql[:6]}"
    except (psycopg2.Error, pymysql.Error) as error:
        return 500, f"{protocol} {sql[:6]} {getattr(error, 'pgcode', error.args[0])}"


any_certificate = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
any_certificate.check_hostname = False
any_certificate.verify_mode = ssl.CERT_NONE


def relay(id, traceparent, tls):
    ingress = http.client.HTTPSConnection("ingress", context=any_certificate) if tls else http.client.HTTPConnection("ingress")
    with contextlib.closing(ingress):
        ingress.request("GET", f"/file/{id}", headers={"Traceparent": traceparent, "X-Id": f"relay-{id}"})
        response = ingress.getresponse()
        response.read()
        return f"http GET {response.status}"


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        path, _, size = self.path.partition("?size=")
        _, action, id = path.split("/")
        status, call = 404 if action == "missing" else 200, ""
        if action in STATEMENTS:
            status, call = query(*STATEMENTS[action])
        elif action == "relay":
            call = relay(id, self.headers["Traceparent"], self.server is secure)
        os.write(1, f"{id} {status} {call}\n".encode())
        self.send_response_only(status)
        self.send_header("Content-Length", size)
        self.end_headers()
        self.wfile.write(b"x" * int(size))

    do_GET = do_POST


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/app/tls.pem")
secure = http.server.ThreadingHTTPServer(("", 8443), Handler)
secure.socket = context.wrap_socket(secure.socket, server_side=True)
threading.Thread(target=secure.serve_forever).start()
http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
