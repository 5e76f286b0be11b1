#!/usr/bin/python3
"""Records the sessions in this directory between Debian's clients and servers.

Run it as root, here. It needs postgresql, mariadb-server-core, mariadb-client-core, redis-server,
nginx, php-fpm, curl, nodejs, default-jdk-headless, libmariadb-java and libpostgresql-jdbc-java.
Each line of a session is one read by a proxy: ">" from the client or "<" from the server, and the
bytes, quoted as in Go. Every value that must not appear in a row contains "secret".
"""

import contextlib
import glob
import os
import select
import socket
import subprocess
import tempfile
import time

PG = glob.glob("/usr/lib/postgresql/*/bin")[-1]
SERVER, PROXY = 28431, 28432
tmp = tempfile.TemporaryDirectory()
os.chmod(tmp.name, 0o777)
options = dict(shell=True, cwd=tmp.name, user="nobody", stdout=subprocess.DEVNULL)


def write(name, text):
    with open(f"{tmp.name}/{name}", "w") as f:
        f.write(text)


@contextlib.contextmanager
def serve(command):
    server = subprocess.Popen(command, **options)
    try:
        while socket.socket().connect_ex(("127.0.0.1", SERVER)) and server.poll() is None:
            time.sleep(0.2)
        time.sleep(2)
        yield
    finally:
        server.terminate()
        server.wait()


def record(name, command, skip=0):
    """Records one connection of command, after the given number of others."""
    with socket.create_server(("127.0.0.1", PROXY)) as listener:
        process = subprocess.Popen(command, **options)
        for _ in range(skip + 1):
            with listener.accept()[0] as client, socket.create_connection(("127.0.0.1", SERVER)) as server:
                lines = relay(client, server)
        process.wait()
    with open(name + ".session", "w") as f:
        f.writelines(lines)


def relay(client, server):
    lines = []
    while True:
        source = select.select([client, server], [], [])[0][0]
        data = source.recv(1 << 16)
        if not data:
            return lines
        (server if source is client else client).sendall(data)
        text = "".join(chr(b) if 32 <= b < 127 and b not in b'"\\' else f"\\x{b:02x}" for b in data)
        lines.append(f'{">" if source is client else "<"} "{text}"\n')


write("Client.java", """
import java.sql.*;
public class Client {
  public static void main(String[] args) throws Exception {
    try (var db = DriverManager.getConnection(args[0])) {
      db.createStatement().execute("CREATE TEMPORARY TABLE t (id int PRIMARY KEY, v text)");
      var insert = db.prepareStatement("INSERT INTO t VALUES (?, ?)");
      for (int id : new int[] {1, 2, 1}) {
        insert.setInt(1, id);
        insert.setString(2, "secret".repeat(id * id * 20));
        try { insert.execute(); } catch (SQLException e) {}
      }
      db.setAutoCommit(false);
      var select = db.prepareStatement("SELECT id, v FROM t WHERE id > ?");
      for (int id = 0; id < 3; id++) {
        select.setInt(1, id);
        select.executeQuery().close();
      }
      db.commit();
      try { db.prepareStatement("SELECT missing FROM t").execute(); } catch (SQLException e) {}
    }
  }
}""")
JAVA = "java -XX:TieredStopAtLevel=1 -cp '/usr/share/java/postgresql.jar:/usr/share/java/mariadb-java-client.jar' Client.java"

with serve(f"{PG}/initdb -N -A trust -U shop pg && exec {PG}/postgres -D pg -p {SERVER} -k '' -F"):
    write("psql.sql", r"""
CREATE TABLE t (id int PRIMARY KEY, v text);
INSERT INTO t VALUES (1, 'secret'), (2, $x$secret$x$) /* secret */;
INSERT INTO t VALUES (1, E'secret\'s');
COPY t FROM STDIN;
3	secret
\.
COPY t TO STDOUT;
SELECT repeat('secret', 9) FROM generate_series(1, 20);
LISTEN c \; NOTIFY c, 'secret';
SELECT 'a' 'b' secret secret;
""")
    target = f"-h 127.0.0.1 -p {PROXY} -U shop"
    record("psql", f"{PG}/psql {target} -f psql.sql postgres")
    record("psql-login", f"{PG}/psql {target} secret")
    write("pgbench.sql", r"""
\startpipeline
SELECT v FROM t WHERE id = 1;
UPDATE t SET v = 'secret' WHERE id = 2;
\endpipeline
\startpipeline
SELECT 1 / (id - 1) FROM t;
DELETE FROM t;
\endpipeline
""")
    record("pgbench", f"{PG}/pgbench {target} -n -t 1 -M prepared -f pgbench.sql postgres", skip=1)
    record("pgjdbc", f"{JAVA} 'jdbc:postgresql://127.0.0.1:{PROXY}/postgres?user=shop&prepareThreshold=1'")

with serve(f"mkdir -p my/shop && exec /usr/sbin/mariadbd --no-defaults --datadir=$PWD/my --bind-address=127.0.0.1 --port={SERVER} --socket=$PWD/s --skip-grant-tables"):
    write("rows", "3\tsecret\n")
    write("mariadb.sql", """
CREATE TABLE t (id int PRIMARY KEY, v text);
INSERT INTO t VALUES (1, 'secret'), (2, "secret");
INSERT INTO t VALUES (1, 'secret');
LOAD DATA LOCAL INFILE 'rows' INTO TABLE t;
SELECT id, repeat(v, 30) FROM t;
DELIMITER //
SELECT 1; DELETE FROM t; SELECT v FROM t //
SELECT 2; SELECT missing //
""")
    target = f"--no-defaults -h 127.0.0.1 -P {PROXY}"
    record("mariadb", f"mariadb {target} --force --local-infile shop <mariadb.sql")
    record("mariadb-login", f"mariadb {target} secret </dev/null")
    record("mariadb-jdbc", f"{JAVA} 'jdbc:mariadb://127.0.0.1:{PROXY}/shop?user=shop&useServerPrepStmts=true&usePipelineAuth=false'")

# redis-cli would fetch 300 kB of documentation with COMMAND.
with serve(f"exec redis-server --bind 127.0.0.1 --port {SERVER} --save '' --rename-command COMMAND ''"):
    write("commands", f"""hset secret a {"secret" * 50} b secret
hgetall secret
get secret
get secret2
multi
incr secret3
lpop secret3
exec
blpop secret4 0.01
secret
""")
    record("redis-resp3", f"grep . commands | redis-cli -3 -p {PROXY}")
    record("redis-pipeline", f"redis-benchmark -p {PROXY} -c 1 -n 6 -P 3 hgetall secret5", skip=1)
    record("redis-subscribe", f"(sleep 1; redis-cli -p {SERVER} publish secret1 secret) & timeout 2 redis-cli -p {PROXY} subscribe secret1 secret2")

write("file", "secret" * 100)
write("nginx.conf", f"""
daemon off; pid pid; events {{}}
http {{
  access_log off; root {tmp.name}; client_body_temp_path body;
  server {{
    listen 127.0.0.1:{SERVER} LISTEN;
    location /orders {{ return 201 secret; }}
    location /broken {{ return 503; }}
    location /empty {{ return 204; }}
    location /chunked {{ gzip on; gzip_types *; alias {tmp.name}/file; }}
  }}
}}""")
NGINX = "sed s/LISTEN/%s/ nginx.conf >n.conf; exec /usr/sbin/nginx -p . -e stderr -c n.conf"
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
with serve(NGINX % ""):
    url = f"http://127.0.0.1:{PROXY}"
    record("curl", "curl -s " + " --next -s ".join([
        f"'{url}/file?secret' -u a:secret -H 'traceparent: {TRACE}'", f"-I {url}/file", f"{url}/file -H 'If-None-Match: *'",
        f"{url}/orders/17 -d secret -H 'Transfer-Encoding: chunked'", f"{url}/empty", f"--compressed {url}/chunked",
        f"-X DELETE {url}/broken/secret@example.com -H 'Cookie: {'secret' * 50}'", f"{url}/missing"]))
with serve(NGINX % "http2"):
    write("client.js", f"""
const session = require("http2").connect("{url}");
const get = (path, headers) => new Promise((end) => session.request({{":path": path, ...headers}}).resume().end().on("close", end));
(async () => {{
  await get("/file?secret", {{traceparent: "{TRACE}"}});
  await Promise.all([get("/orders/17", {{":method": "POST"}}), get("/broken"), get("/file")]);
  await get("/broken");
  await get("/empty");
  session.close();
}})();""")
    record("node-http2", "node client.js")

write("index.php", """<?php
switch (explode("?", $_SERVER["REQUEST_URI"])[0]) {
case "/login": header("Location: /secret"); break;
case "/missing": http_response_code(404); break;
case "/broken": error_log("Status: 200 secret"); throw new Exception("secret");
default: echo "Status: 500\\n\\n", str_repeat("secret", 50);
}""")
write("fpm.conf", f"[global]\nerror_log = fpm.log\n[www]\nlisten = 127.0.0.1:{SERVER}\npm = static\npm.max_children = 1\n")
write("front.conf", f"""
daemon off; pid pid; events {{}}
http {{
  access_log off; client_body_temp_path body; fastcgi_temp_path body; proxy_temp_path body; scgi_temp_path body; uwsgi_temp_path body;
  upstream php {{ server 127.0.0.1:{PROXY}; keepalive 1; }}
  server {{
    listen unix:{tmp.name}/front;
    include /etc/nginx/fastcgi_params;
    fastcgi_param SCRIPT_FILENAME {tmp.name}/index.php;
    location / {{ fastcgi_pass php; fastcgi_keep_conn on; }}
    location /once {{ fastcgi_pass 127.0.0.1:{PROXY}; }}
  }}
}}""")
with serve(f"exec {glob.glob('/usr/sbin/php-fpm*')[-1]} -n -F -p . -y fpm.conf -d display_errors=0 -d log_errors=1"):
    for name, calls in {
        "php-fpm": [f"'shop/wiki/Special:Search?secret' -H 'traceparent: {TRACE}'", "shop/orders/17 -d secret", "shop/login",
                    f"shop/broken -H 'Cookie: {'secret' * 50}'", "shop/missing"],
        "php-fpm-once": ["shop/once"],
    }.items():
        curl = "; ".join("curl -s --unix-socket front " + call for call in calls)
        record(name, f"/usr/sbin/nginx -p . -e stderr -c front.conf & sleep 1; {curl}; kill $!; wait")
