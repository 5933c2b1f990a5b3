"""Creates Ingresses for the Service `web`, then prints how soon further ones respond. Called by ingress.sh.

usage: ingress_routes.py SERVER_IP PEM ROUTES   (PEM holds a client's key and certificate, and then the CA)
"""

import json
import ssl
import statistics
import sys
import time
from http.client import HTTPConnection, HTTPSConnection

SAMPLES = 50
TIMEOUT_SECONDS = 300
INGRESSES = "/apis/networking.k8s.io/v1/namespaces/default/ingresses"


def call(api: HTTPConnection, method: str, body: str | None = None) -> bytes:
    api.request(method, INGRESSES, body, {"Content-Type": "application/json"})
    response = api.getresponse()
    if response.status >= 300:
        sys.exit(response.read().decode())
    return response.read()


def create(api: HTTPConnection, name: str) -> None:
    path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}}
    spec = {"ingressClassName": "kontiki", "rules": [{"host": f"{name}.test", "http": {"paths": [path]}}]}
    call(api, "POST", json.dumps({"metadata": {"name": name}, "spec": spec}))


def responds(proxy: HTTPConnection, name: str) -> bool:
    proxy.request("GET", "/", headers={"Host": f"{name}.test"})
    response = proxy.getresponse()
    response.read()
    return response.status == 200


def main(address: str, pem: str, routes: int) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(pem)
    context.load_cert_chain(pem)
    api = HTTPSConnection(address, 6443, timeout=TIMEOUT_SECONDS, context=context)
    proxy = HTTPConnection(address, timeout=TIMEOUT_SECONDS)
    for number in range(routes):
        create(api, f"old-{number}")
    deadline = time.monotonic() + TIMEOUT_SECONDS

    def pause(seconds: float) -> None:
        if time.monotonic() > deadline:
            sys.exit("timed out waiting for the routes")
        time.sleep(seconds)

    while not all(item["status"]["loadBalancer"] for item in json.loads(call(api, "GET"))["items"]):
        pause(1)
    for number in range(routes):
        while not responds(proxy, f"old-{number}"):
            pause(0.1)
    milliseconds = []
    for number in range(SAMPLES):
        pause(0.2)
        start = time.monotonic()
        create(api, f"new-{number}")
        while not responds(proxy, f"new-{number}"):
            pause(0.001)
        milliseconds.append((time.monotonic() - start) * 1000)
    print(f"median {statistics.median(milliseconds):.0f} ms, longest of {SAMPLES} {max(milliseconds):.0f} ms")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
