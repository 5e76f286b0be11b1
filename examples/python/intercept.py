"""Sends a workload's requests that have the header "x-example: python" to a local port,
through the Telepresence contract. Other requests still reach the workload.

Usage: python3 intercept.py WORKLOAD PORT
"""

import socket
import sys
import threading
import time
from contextlib import suppress

import grpc

from cluster import connect, load_context, load_protos, once, watch

pb, services = load_protos("telepresence/manager/manager", "telepresence/managersvc/manager_service")
workload, port = sys.argv[1], int(sys.argv[2])
context = load_context()
manager = services.ManagerStub(connect(context))

# The first byte of a tunnel message is its type.
DATA, STREAM_INFO, CLOSE_SEND, DIAL_OK, DIAL_REJECT, DISCONNECT = 0, 1, 3, 4, 5, 6


def forward(conn_id):
    """Connects one intercepted connection to the local port."""

    def send():
        # Version 2, two unused timeouts, and the two IDs with their lengths. The numbers are
        # varints, which take one byte below 128.
        session_id = session.session_id.encode()
        yield bytes([STREAM_INFO, 2, 0, 0, len(conn_id), *conn_id, len(session_id), *session_id])
        yield bytes([DIAL_OK if connected else DIAL_REJECT])
        while connected and (data := local.recv(32 << 10)):
            yield bytes([DATA]) + data

    with socket.socket() as local:
        connected = local.connect_ex(("127.0.0.1", port)) == 0
        with suppress(grpc.RpcError, OSError):
            for message in manager.Tunnel(pb.TunnelMessage(payload=payload) for payload in send()):
                if message.payload[0] == DATA:
                    local.sendall(message.payload[1:])
                elif message.payload[0] in (CLOSE_SEND, DISCONNECT):
                    local.shutdown(socket.SHUT_WR)
        with suppress(OSError):
            local.shutdown(socket.SHUT_RDWR)  # wakes send, which closing would not


def accept():
    for dial in watch(lambda: manager.WatchDial(session)):
        start(forward, dial.conn_id)


def report():
    for snapshot in watch(lambda: manager.WatchIntercepts(session)):
        for intercept in snapshot.intercepts:
            print("the intercept is", pb.InterceptDispositionType.Name(intercept.disposition), intercept.message, flush=True)


def start(function, *args):
    threading.Thread(target=function, args=args, daemon=True).start()


# The servers replicate the session and its intercept, so both outlive any one of them.
name, namespace = "python-example", context.get("namespace", "default")
client = pb.ClientInfo(name=name, namespace=namespace, install_id=name, product="telepresence", version="2.20.2")
session = manager.ArriveAsClient(client, metadata=once())
try:
    start(accept)
    start(report)
    spec = pb.InterceptSpec(
        name=name, namespace=namespace, client=name, agent=workload, target_host="127.0.0.1", target_port=port,
        mechanism="http", header_filters={"x-example": "python"},
    )
    manager.CreateIntercept(pb.CreateInterceptRequest(session=session, intercept_spec=spec), metadata=once())
    while True:
        time.sleep(5)
        with suppress(grpc.RpcError):  # the session outlasts a few missed calls
            manager.Remain(pb.RemainRequest(session=session), timeout=5)
except KeyboardInterrupt:
    pass
finally:
    manager.Depart(session, timeout=10)
