"""The server and the clients of failover.sh. No client has keepalives, retries or other tuning for failures.

usage: failover_clients.py serve NODE          a gRPC server and a TCP stream, which both respond with NODE
       failover_clients.py http HOST PORT      a new connection for each request
       failover_clients.py grpc HOST NODE      one grpcio channel, first connected to NODE, with deadlines of 1 s
       failover_clients.py tcp HOST NODE       one connection, first to NODE, on which the client only waits
       failover_clients.py hold HOST NODE...   a connection to each NODE; prints a line when it opens or breaks
       failover_clients.py arp DEVICE ADDRESS  prints the MAC address that announces ADDRESS, whenever it changes

The clients http, grpc and tcp print one JSON line for each request, in the order of their starts: [start, end, response]. The
response is null if the request failed. They run until they are killed.
"""

import http.client
import json
import queue
import socket
import socketserver
import struct
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from typing import BinaryIO

import grpc

GRPC_PORT = 9000
STREAM_PORT = 9001
#: Seconds between the requests of a client.
PERIOD = 0.02
#: Below TCP's first retransmission, so that a lost SYN always counts as a failure.
HTTP_TIMEOUT = 0.9
GRPC_DEADLINE = 1.0
#: Seconds between the lines on a connection of `hold`, and between ARP requests.
SLOW_PERIOD = 0.5
#: Enough for every request that can be in flight.
WORKERS = 64
ETH_P_ARP = 0x0806

Record = tuple[float, float, str | None]


def serve(node: str) -> None:
    class Stream(socketserver.StreamRequestHandler):
        """Reads a period in seconds, and then sends a line in each."""

        disable_nagle_algorithm = True

        def handle(self) -> None:
            with suppress(OSError, ValueError):
                period = float(self.rfile.readline())
                while True:
                    self.wfile.write(f"{node}\n".encode())
                    time.sleep(period)

    def name(_request: bytes, _context: grpc.ServicerContext) -> bytes:
        return node.encode()

    server = grpc.server(ThreadPoolExecutor(4))
    handler: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(name)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("failover.Node", {"Name": handler})])
    server.add_insecure_port(f"0.0.0.0:{GRPC_PORT}")
    server.start()
    socketserver.ThreadingTCPServer(("", STREAM_PORT), Stream).serve_forever()


def print_record(record: Record) -> None:
    print(json.dumps(record), flush=True)


def repeat(request: Callable[[], str]) -> None:
    """Starts a request in each period, whether or not the earlier ones have ended."""

    def measure() -> Record:
        start = time.time()
        try:
            response = request()
        except (OSError, http.client.HTTPException, grpc.RpcError):
            response = None
        return start, time.time(), response

    def print_in_order() -> None:
        while True:
            print_record(started.get().result())

    started: queue.Queue[Future[Record]] = queue.Queue(WORKERS)
    threading.Thread(target=print_in_order, daemon=True).start()
    workers = ThreadPoolExecutor(WORKERS)
    while True:
        started.put(workers.submit(measure))
        time.sleep(PERIOD - time.monotonic() % PERIOD)


def run_http(host: str, port: str) -> None:
    def request() -> str:
        with closing(http.client.HTTPConnection(host, int(port), timeout=HTTP_TIMEOUT)) as connection:
            connection.request("GET", "/")
            response = connection.getresponse()
            if response.status != http.HTTPStatus.OK:
                raise http.client.HTTPException(response.status)
            return response.read().decode().strip()

    repeat(request)


def run_grpc(host: str, node: str) -> None:
    def request() -> str:
        call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/failover.Node/Name")
        return call(b"", timeout=GRPC_DEADLINE).decode()

    while True:
        # Without a pool of its own, a new channel may take over the connection of the previous one.
        channel = grpc.insecure_channel(f"{host}:{GRPC_PORT}", [("grpc.use_local_subchannel_pool", 1)])
        with suppress(grpc.RpcError):
            if request() == node:
                break
        channel.close()
        time.sleep(PERIOD)
    repeat(request)


def open_stream(host: str, period: float) -> BinaryIO:
    with socket.create_connection((host, STREAM_PORT)) as connection:
        connection.sendall(f"{period}\n".encode())
        return connection.makefile("rb")


def read_line(stream: BinaryIO) -> str:
    if not (line := stream.readline()):
        raise ConnectionError("the server closed the connection")
    return line.decode().strip()


def open_stream_to(host: str, node: str, period: float) -> BinaryIO:
    """Connects until the Service chooses the pod on `node`."""
    while True:
        with suppress(OSError):
            stream = open_stream(host, period)
            if read_line(stream) == node:
                return stream
            stream.close()
        time.sleep(PERIOD)


def run_tcp(host: str, node: str) -> None:
    stream: BinaryIO | None = open_stream_to(host, node, PERIOD)
    while True:
        start = time.time()
        try:
            stream = stream or open_stream(host, PERIOD)
            response = read_line(stream)
            print_record((start, time.time(), response))
        except OSError:
            print_record((start, time.time(), None))
            stream = None
            time.sleep(PERIOD)


def hold(host: str, *nodes: str) -> None:
    def report(text: str) -> None:
        # One write, so that the threads' lines do not mix.
        print(f"{text}\n", end="", flush=True)

    def hold_one(node: str) -> None:
        while True:
            with open_stream_to(host, node, SLOW_PERIOD) as stream:
                report(f"opened {node}")
                try:
                    while True:
                        read_line(stream)
                except OSError as error:
                    report(f"broken {node} at {time.time():.2f}: {error}")

    for node in nodes:
        threading.Thread(target=hold_one, args=[node]).start()


def watch_arp(device: str, address: str) -> None:
    """Sees both the replies to its own requests and unsolicited announcements."""
    link = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_ARP))
    link.bind((device, ETH_P_ARP))
    target = socket.inet_aton(address)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as route:
        route.connect((address, 9))
        source = socket.inet_aton(route.getsockname()[0])
    request = struct.pack("!HHBBH6s4s6s4s", 1, 0x0800, 6, 4, 1, link.getsockname()[4], source, bytes(6), target)

    def send_requests() -> None:
        while True:
            link.sendto(request, (device, ETH_P_ARP, 0, 0, b"\xff" * 6))
            time.sleep(SLOW_PERIOD)

    threading.Thread(target=send_requests, daemon=True).start()
    holder = b""
    while True:
        sender_mac, sender_address = struct.unpack_from("6s4s", link.recv(128), 8)
        if sender_address == target and sender_mac != holder:
            holder = sender_mac
            print(holder.hex(":"), f"{time.time():.2f}", flush=True)


COMMANDS: dict[str, Callable[..., None]] = {
    "serve": serve,
    "http": run_http,
    "grpc": run_grpc,
    "tcp": run_tcp,
    "hold": hold,
    "arp": watch_arp,
}

if __name__ == "__main__":
    if len(sys.argv) < 3 or sys.argv[1] not in COMMANDS:
        sys.exit(__doc__)
    COMMANDS[sys.argv[1]](*sys.argv[2:])
