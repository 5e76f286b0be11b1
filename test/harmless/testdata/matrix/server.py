"""Usage: python3 server.py PROTOCOL:PORT...

It is a server of the matrix, with Hypercorn and grpcio; see matrix_servers_test.go.
"""
import asyncio
import hashlib
import os
import sys

import grpc
import hypercorn.asyncio

MAX_STREAMS = 100


def log(request_id, peer, method, target, body):
    os.write(1, f"{request_id} {peer} {method} {target} {hashlib.sha256(body).hexdigest()}\n".encode())


async def echo(scope, receive, send):
    if scope["type"] != "http":
        return
    body, more = b"", True
    while more:
        message = await receive()
        if message["type"] != "http.request":
            return
        body, more = body + message["body"], message["more_body"]
    request_id = dict(scope["headers"]).get(b"x-id", b"-").decode()
    target = (scope["raw_path"] + b"?" + scope["query_string"]).decode().removesuffix("?")
    log(request_id, "%s:%d" % scope["client"], scope["method"], target, body)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": body})


async def echo_call(body, context):
    request_id = dict(context.invocation_metadata()).get("x-id", "-")
    log(request_id, context.peer().removeprefix("ipv4:"), "POST", "/matrix.Echo/Call", body)
    return body


async def main():
    config = hypercorn.Config()
    config.bind = []
    config.keep_alive_timeout = 3600
    config.h2_max_concurrent_streams = MAX_STREAMS
    server = grpc.aio.server(options=[("grpc.max_concurrent_streams", MAX_STREAMS)])
    methods = {"Call": grpc.unary_unary_rpc_method_handler(echo_call)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("matrix.Echo", methods)])
    for arg in sys.argv[1:]:
        protocol, port = arg.split(":")
        if protocol == "grpc":
            server.add_insecure_port(f"0.0.0.0:{port}")
        else:
            config.bind.append(f"0.0.0.0:{port}")
    await server.start()
    # With a trigger, Hypercorn leaves SIGTERM its default action.
    await hypercorn.asyncio.serve(echo, config, shutdown_trigger=asyncio.Event().wait)


asyncio.run(main())
