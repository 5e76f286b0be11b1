"""An application for gunicorn, and for uvicorn with: python3 app.py IDLE_SECONDS PORT...

It prints the path of each request, and answers with the path and the checksum of the body.
The header X-Conn identifies the connection.
"""
import hashlib
import os
import socket
import sys


def answer(path, body):
    os.write(1, f"{path}\n".encode())
    return f"{path} {hashlib.sha256(body).hexdigest()}".encode()


def wsgi(env, start_response):
    body = answer(env["PATH_INFO"], env["wsgi.input"].read())
    conn = os.fstat(env["gunicorn.socket"].fileno()).st_ino
    status = "500 Failed" if env.get("HTTP_X_DEV") == "fail" else "200 OK"
    start_response(status, [("Content-Length", str(len(body))), ("X-Conn", str(conn))])
    return [body]


# uvicorn makes one address object for each connection. Keeping it keeps its id unique.
clients = {}


async def asgi(scope, receive, send):
    body, more = b"", True
    while more:
        message = await receive()
        if message["type"] != "http.request":
            return
        body, more = body + message["body"], message["more_body"]
    body = answer(scope["path"], body)
    conn = id(scope["client"])
    clients[conn] = scope["client"]
    status = 500 if (b"x-dev", b"fail") in scope["headers"] else 200
    headers = [(b"content-length", b"%d" % len(body)), (b"x-conn", b"%d" % conn)]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def listen(port):
    # Without the protocol number, asyncio does not set TCP_NODELAY.
    listener = socket.socket(proto=socket.IPPROTO_TCP)
    listener.bind(("", int(port)))
    return listener


if __name__ == "__main__":
    import uvicorn

    config = uvicorn.Config(asgi, timeout_keep_alive=int(sys.argv[1]), lifespan="off", log_level="warning")
    uvicorn.Server(config).run([listen(port) for port in sys.argv[2:]])
