"""A cloud provider for the cluster autoscaler's externalgrpc protocol, in its older or its current generation.

usage: autoscaler_provider.py older|current ADDRESS OUTCOME...

It has one group, named after the generation, and reads ca.crt, server.crt and server.key from its working directory. Each
NodeGroupIncreaseSize has the next OUTCOME; after the last one, the group's maximum is its size. It prints the calls that change it.
"""

import importlib
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from grpc_tools import protoc

generation, address, *outcomes = sys.argv[1:]
is_older = generation == "older"

VERSIONED = {
    "older": """
        message Duration { int64 duration = 1; }
        message Template { Node nodeInfo = 1; }
        message Options { double threshold = 1; Duration unneeded = 3; Duration provision = 5; }""",
    "current": """
        message Duration { int64 seconds = 1; int32 nanos = 2; }
        message Template { bytes nodeBytes = 2; }
        message Options { double threshold = 1; Duration unneeded = 8; Duration provision = 10; }""",
}
COMMON = """
    message Empty {}
    message Group { string id = 1; int32 minSize = 2; int32 maxSize = 3; }
    message Groups { repeated Group groups = 1; }
    message NodeRef { string providerID = 1; string name = 2; map<string, string> labels = 3; }
    message Nodes { repeated NodeRef nodes = 1; string id = 2; }
    message Size { int32 size = 1; string id = 2; }
    message Error { string code = 1; string message = 2; }
    message InstanceStatus { int32 state = 1; Error error = 2; }
    message Instance { string id = 1; InstanceStatus status = 2; }
    message Instances { repeated Instance instances = 1; }
    message OptionsRequest { string id = 1; Options defaults = 2; }
    message OptionsResponse { Options options = 1; }
    message Quantity { string string = 1; }
    message Meta { string name = 1; map<string, string> labels = 11; }
    message Status { map<string, Quantity> capacity = 1; map<string, Quantity> allocatable = 2; }
    message Node { Meta metadata = 1; Status status = 3; }"""
Path(f"{generation}.proto").write_text(f'syntax = "proto3"; {COMMON} {VERSIONED[generation]}')
assert protoc.main(["protoc", "-I.", "--python_out=.", f"{generation}.proto"]) == 0
sys.path.insert(0, ".")
pb = importlib.import_module(f"{generation}_pb2")

target = 0
instances = {}


def log(text):
    print(f"{text}, target {target}", flush=True)


def group():
    return pb.Group(id=generation, maxSize=1 if outcomes else target)


def group_for_node(request, _):
    return pb.Groups(groups=[group() if request.nodes[0].providerID in instances else pb.Group()])


def increase(request, context):
    global target
    outcome = outcomes.pop(0)
    if outcome == "refused":
        log("increase: refused")
        context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "quota exceeded")
    target += request.size
    if outcome != "unfulfilled":
        error = pb.Error(code="STOCKOUT", message="no capacity") if outcome == "stockout" else None
        instances[f"test://{outcome}"] = pb.InstanceStatus(state=2, error=error)
    log(f"increase: {outcome}")
    if outcome == "hung":
        cancelled = threading.Event()
        context.add_callback(cancelled.set)
        cancelled.wait(60)
    return pb.Empty()


def decrease(request, _):
    global target
    target += request.size
    log("decrease")
    return pb.Empty()


def delete(request, _):
    global target
    for node in request.nodes:
        del instances[node.providerID]
        target -= 1
        log(f"delete: {node.providerID}")
    return pb.Empty()


def template(_request, _context):
    amounts = {name: pb.Quantity(string=amount) for name, amount in {"cpu": "1", "memory": "1Gi", "pods": "10"}.items()}
    node = pb.Node(metadata=pb.Meta(name="template", labels={"pool": generation}), status=pb.Status(allocatable=amounts))
    return pb.Template(nodeInfo=node) if is_older else pb.Template(nodeBytes=node.SerializeToString())


def options(request, _):
    """Changes one of the defaults. As in Go, the fields that this generation does not know are returned with them."""
    if is_older:
        request.defaults.provision.duration = 1_500_000_000
    else:
        request.defaults.unneeded.seconds = 1
    return pb.OptionsResponse(options=request.defaults)


CALLS = {
    "Refresh": (pb.Empty, lambda *_: pb.Empty()),
    "NodeGroups": (pb.Empty, lambda *_: pb.Groups(groups=[group()])),
    "NodeGroupForNode": (pb.Nodes, group_for_node),
    "NodeGroupTargetSize": (pb.Group, lambda *_: pb.Size(size=target)),
    "NodeGroupIncreaseSize": (pb.Size, increase),
    "NodeGroupDecreaseTargetSize": (pb.Size, decrease),
    "NodeGroupDeleteNodes": (pb.Nodes, delete),
    "NodeGroupNodes": (pb.Group, lambda *_: pb.Instances(instances=[{"id": i, "status": s} for i, s in instances.items()])),
    "NodeGroupTemplateNodeInfo": (pb.Group, template),
    "NodeGroupGetOptions": (pb.OptionsRequest, options),
}
handlers = {
    name: grpc.unary_unary_rpc_method_handler(call, request.FromString, lambda response: response.SerializeToString())
    for name, (request, call) in CALLS.items()
}
service = grpc.method_handlers_generic_handler("clusterautoscaler.cloudprovider.v1.externalgrpc.CloudProvider", handlers)
server = grpc.server(ThreadPoolExecutor(4), [service])
ca, certificate, key = (Path(name).read_bytes() for name in ["ca.crt", "server.crt", "server.key"])
server.add_secure_port(address, grpc.ssl_server_credentials([(key, certificate)], ca, require_client_auth=True))
server.start()
server.wait_for_termination()
