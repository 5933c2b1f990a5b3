"""Tests create, watch, patch, delete and error handling with the Python client."""

import json
import sys
import threading

import websocket
from kubernetes import client, config, watch
from kubernetes.client.rest import ApiException

NAMESPACE = "python"

config.load_kube_config(sys.argv[1])
core = client.CoreV1Api()
core.create_namespace(client.V1Namespace(metadata=client.V1ObjectMeta(name=NAMESPACE)))
begin = core.list_namespaced_config_map(NAMESPACE).metadata.resource_version
seen = []


def follow():
    stream = watch.Watch()
    selector = "watched=yes"
    for event in stream.stream(
        core.list_namespaced_config_map, NAMESPACE, label_selector=selector, resource_version=begin, timeout_seconds=120
    ):
        seen.append((event["type"], event["object"].data["step"]))
        if event["type"] == "DELETED":
            stream.stop()


watcher = threading.Thread(target=follow)
watcher.start()
metadata = client.V1ObjectMeta(name="words", labels={"watched": "yes"})
core.create_namespaced_config_map(NAMESPACE, client.V1ConfigMap(metadata=metadata, data={"step": "one"}))
patched = core.patch_namespaced_config_map("words", NAMESPACE, {"data": {"step": "two"}})
assert patched.data == {"step": "two"}, patched
stale = patched
core.replace_namespaced_config_map("words", NAMESPACE, client.V1ConfigMap(metadata=patched.metadata, data={"step": "three"}))
for wanted, refused in [
    (409, lambda: core.replace_namespaced_config_map("words", NAMESPACE, stale)),
    (404, lambda: core.read_namespaced_config_map("none", NAMESPACE)),
    (422, lambda: core.create_namespaced_config_map(NAMESPACE, client.V1ConfigMap(metadata=client.V1ObjectMeta(name="No!")))),
]:
    try:
        refused()
    except ApiException as error:
        assert error.status == wanted, error
    else:
        raise AssertionError(f"nothing was refused with {wanted}")
core.delete_namespaced_config_map("words", NAMESPACE)
watcher.join(timeout=130)
assert seen == [("ADDED", "one"), ("MODIFIED", "two"), ("MODIFIED", "three"), ("DELETED", "three")], seen

# Watch the same events over WebSocket, as a browser does.
settings = client.Configuration.get_default_copy()
keys = {"ca_certs": settings.ssl_ca_cert, "certfile": settings.cert_file, "keyfile": settings.key_file}
path = f"/api/v1/namespaces/{NAMESPACE}/configmaps?watch=true&labelSelector=watched%3Dyes&resourceVersion={begin}"
socket = websocket.create_connection(settings.host.replace("https", "wss", 1) + path, sslopt=keys, timeout=120)
messages = [json.loads(socket.recv()) for _ in seen]
socket.close()
assert [(message["type"], message["object"]["data"]["step"]) for message in messages] == seen, messages
core.delete_namespace(NAMESPACE)
