"""What every client needs: the protos, a channel to the servers, and streams that reopen."""

import importlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import uuid
from pathlib import Path

import grpc
import yaml

PROTO = Path(__file__).resolve().parents[2] / "proto"


def load_protos(messages, service):
    """Compiles two files of the repository's proto directory, and returns their modules."""
    with tempfile.TemporaryDirectory() as out:
        flags = [f"-I{PROTO}", f"--python_out={out}", f"--grpc_out={out}", f"--plugin=protoc-gen-grpc={shutil.which('grpc_python_plugin')}"]
        subprocess.run(["protoc", *flags, messages + ".proto", service + ".proto"], check=True)
        sys.path.append(out)
        return [importlib.import_module(name.replace("/", ".")) for name in (messages + "_pb2", service + "_pb2_grpc")]


def load_context():
    """Returns the servers, credentials and namespace that "trivet dev" or "trivet login" has saved.

    Under "trivet connect --api", it returns the address of a socket instead.
    """
    if "TRIVET_API" in os.environ:
        return {"socket": os.environ["TRIVET_API"], "namespace": os.environ["TRIVET_NAMESPACE"]}
    if "TRIVET_CONFIG" not in os.environ:
        sys.exit('TRIVET_CONFIG is not set; run this under "trivet connect --api", or start "trivet dev" and source ~/.local/state/trivet/dev/env')
    file = yaml.safe_load(Path(os.environ["TRIVET_CONFIG"]).read_text())
    return next(context for context in file["contexts"] if context["name"] == file["currentContext"])


def connect(context):
    """Returns a channel that uses the servers that are up. Servers are given as IP:PORT."""
    config = (PROTO / "service-config.json").read_text()
    options = [("grpc.service_config", config), *json.loads(config)["channelArguments"].items()]
    if "socket" in context:
        return grpc.insecure_channel(context["socket"], [("grpc.service_config", config), ("grpc.default_authority", "localhost")])
    pem = [Path(context["credentials"], name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")]
    return grpc.secure_channel("ipv4:" + ",".join(context["servers"]), grpc.ssl_channel_credentials(*pem), options)


def once():
    """Returns the metadata for one write, which then applies only once, however often gRPC retries it."""
    return [("trivet-request", f"{uuid.uuid4()}/1/1")]


def watch(open_stream):
    """Yields a stream's messages, and reopens it on another server, which gRPC does not do."""
    while True:
        try:
            yield from open_stream()
        except grpc.RpcError as err:
            if err.code() != grpc.StatusCode.UNAVAILABLE:
                raise
            print("retrying:", err.details(), file=sys.stderr)
        time.sleep(0.2)
