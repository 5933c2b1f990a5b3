"""The client against the cluster of $KUBECONFIG, which needs a node and a BusyBox image named $KONTIKI_TEST_IMAGE."""

import os
import socket
import threading
import unittest
from dataclasses import replace
from itertools import islice

from kontiki import ApiError, Client, Impersonation, TransportError


def config_map(name, **data):
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"test": "python"}}, "data": data}


class ClusterTest(unittest.TestCase):
    def setUp(self):
        self.image = os.environ["KONTIKI_TEST_IMAGE"]
        self.client = self.enterContext(Client.from_kubeconfig())
        self.maps = self.client.resource("v1", "configmaps", self.client.namespace)
        self.addCleanup(self.maps.delete_collection, label_selector="test=python")

    def failure(self, call, *arguments, **options):
        with self.assertRaises(ApiError) as raised:
            call(*arguments, **options)
        return raised.exception

    def other_client(self, **settings):
        return self.enterContext(Client(replace(self.client.config, **settings)))

    def test_writes_are_watched_in_order(self):
        created = self.maps.create(config_map("a", key="Grüße"))
        self.assertEqual(self.maps.get("a"), created)
        self.assertEqual(created["metadata"]["managedFields"][0]["manager"], "kontiki-python")
        self.maps.update(created | {"data": {"key": "1"}})
        self.assertEqual(self.failure(self.maps.update, created).reason, "Conflict")
        self.maps.patch("a", {"data": {"key": "never"}}, dry_run=True)
        self.maps.patch("a", {"data": {"key": "2"}})
        self.maps.patch("a", [{"op": "replace", "path": "/data/key", "value": "3"}], type="json")
        self.assertEqual(self.failure(self.maps.apply, config_map("a", key="4"), field_manager="test").reason, "Conflict")
        self.maps.apply(config_map("a", key="4"), field_manager="test", force=True)
        self.assertEqual(self.failure(self.maps.delete, "a", uid="another").reason, "Conflict")
        self.maps.delete("a")
        since = created["metadata"]["resourceVersion"]
        events = islice(self.maps.watch(resource_version=since, label_selector="test=python", timeout=60), 5)
        expected = [*(("MODIFIED", value) for value in "1234"), ("DELETED", "4")]
        self.assertEqual([(event.type, event.object["data"]["key"]) for event in events], expected)

    def test_lists_may_have_pages_or_exceed_the_default_message_limit(self):
        for name in "abcde":
            self.maps.create(config_map(name, key="x" * 1_000_000))
        for page_size in (2, 0):
            items = self.maps.list(label_selector="test=python", page_size=page_size).items
            self.assertEqual([item["metadata"]["name"] for item in items], list("abcde"))

    def test_a_watch_ends_at_its_timeout_and_when_the_client_is_closed(self):
        self.maps.create(config_map("a"))
        self.assertEqual(list(self.maps.watch(label_selector="test=none", timeout=0.2)), [])
        client = self.other_client()
        events = client.resource("v1", "configmaps").watch(label_selector="test=python")
        self.assertEqual(next(events).type, "ADDED")
        threading.Thread(target=client.close).start()
        self.assertEqual(list(events), [])

    def test_errors_carry_the_status(self):
        missing = self.failure(self.maps.get, "a")
        self.assertEqual((missing.code, missing.reason, str(missing)), (404, "NotFound", 'configmaps "a" not found'))
        invalid = self.failure(self.maps.create, config_map("No_Name"))
        self.assertEqual((invalid.code, invalid.causes[0]["field"]), (422, "metadata.name"))
        self.assertEqual(self.failure(self.maps.create, config_map("a", key="x" * 5_000_000)).code, 413)
        as_ann = self.other_client(impersonation=Impersonation(user="ann", groups=["guests"]))
        self.assertIn('User "ann" cannot watch', self.failure(next, as_ann.resource("v1", "pods").watch()).message)
        stranger = self.other_client(certificate_pem=b"", key_pem=b"", token="wrong")
        self.assertEqual(self.failure(stranger.resource("v1", "pods").list).code, 401)

    def test_a_write_skips_a_server_that_refuses_connections(self):
        unused = self.enterContext(socket.socket())
        unused.bind(("127.0.0.1", 0))
        down = f"https://127.0.0.1:{unused.getsockname()[1]}"
        client = self.other_client(servers=[down, *self.client.config.servers])
        client.resource("v1", "configmaps", client.namespace).create(config_map("a"))
        with self.assertRaisesRegex(TransportError, f"cannot connect to {down}"):
            next(self.other_client(servers=[down]).resource("v1", "pods").watch())

    def test_a_token_logs_and_exec(self):
        namespace = self.client.namespace
        self.client.resource("v1", "serviceaccounts", namespace).create({"metadata": {"name": "python"}})
        self.addCleanup(self.client.resource("v1", "serviceaccounts", namespace).delete, "python")
        token = self.client.resource("v1", "serviceaccounts/token", namespace).create({}, name="python")["status"]["token"]
        reviews = self.other_client(certificate_pem=b"", key_pem=b"", token=token).resource(
            "authentication.k8s.io/v1", "selfsubjectreviews"
        )
        self.assertEqual(reviews.create({})["status"]["userInfo"]["username"], f"system:serviceaccount:{namespace}:python")

        pods = self.client.resource("v1", "pods", namespace)
        container = {"name": "main", "image": self.image, "command": ["sh", "-c", "echo hello; exec sleep 600"]}
        pods.create({"metadata": {"name": "python"}, "spec": {"serviceAccountName": "python", "containers": [container]}})
        self.addCleanup(pods.delete, "python", grace_period_seconds=0)
        next(pods.watch(field_selector="metadata.name=python,status.phase=Running", timeout=120))
        self.assertEqual(next(self.client.logs("python", follow=True, timeout=60)), b"hello\n")
        self.assertEqual(b"".join(self.client.logs("python", tail_lines=1)), b"hello\n")
        data = os.urandom(1 << 20)
        result = self.client.exec("python", ["sh", "-c", "cat; echo failed >&2; exit 3"], stdin=data, timeout=60)
        self.assertEqual((result.exit_code, result.stdout == data, result.stderr), (3, True, b"failed\n"))
        self.assertEqual(self.failure(self.client.exec, "missing", ["true"]).reason, "NotFound")
