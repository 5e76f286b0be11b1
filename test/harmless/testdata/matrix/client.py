"""Usage: python3 client.py SERVICE_CONFIG

It is a driver of the matrix, with HTTPX and grpcio; see matrix_drivers_test.go.
"""
import asyncio
import contextlib
import sys

import grpc
import httpx

MAX_LINE_BYTES = 1 << 20


class HTTPSession:
    def __init__(self, address, http2):
        # Without verify=False, each client would load the system's certificates.
        self.client = httpx.AsyncClient(
            base_url=f"http://{address}", http1=not http2, http2=http2, timeout=None, trust_env=False, verify=False,
            limits=httpx.Limits(keepalive_expiry=None),
        )
        self.close = self.client.aclose
        # In HTTP/2, HTTPX can leave a response unread while another stream waits for its own.
        self.turn = asyncio.Lock() if http2 else contextlib.nullcontext()

    async def call(self, target, headers, body):
        async with self.turn:
            response = await self.client.post(target, headers=headers, content=body)
        return f"answered {response.text}" if response.status_code == 200 else f"status {response.status_code}"


class GRPCSession:
    def __init__(self, address, option):
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0), option]
        self.channel = grpc.aio.insecure_channel(address, options)
        self.close = self.channel.close

    async def call(self, target, headers, body):
        answer = await self.channel.unary_unary(target)(body, metadata=tuple(headers.items()))
        return f"answered {answer.decode()}"


LIBRARIES = {
    "http1": lambda address: HTTPSession(address, http2=False),
    "http2": lambda address: HTTPSession(address, http2=True),
    "grpc": lambda address: GRPCSession(address, ("grpc.enable_retries", 0)),
    "retries": lambda address: GRPCSession(address, ("grpc.service_config", sys.argv[1])),
}


async def call(session, request_id, target, key, body):
    headers = {"x-id": request_id} if key == "-" else {"x-id": request_id, "trivet": key}
    try:
        outcome = await session.call(target, headers, body.encode())
    except Exception as error:
        outcome = f"failed {error!r}"
    print(request_id, " ".join(outcome.split()), flush=True)


async def main():
    commands = asyncio.StreamReader(MAX_LINE_BYTES)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    sessions = {}
    async with asyncio.TaskGroup() as tasks:
        async for line in commands:
            verb, name, *args = line.decode().split()
            if verb == "open":
                sessions[name] = LIBRARIES[args[0]](args[1])
            elif verb == "call":
                tasks.create_task(call(sessions[name], *args))
            else:
                # Closing fails if a call still waits, which its cell has reported.
                await asyncio.gather(sessions.pop(name).close(), return_exceptions=True)


asyncio.run(main())
