"""Loading kubeconfigs. These tests need no cluster."""

import codecs
import json
import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import yaml

from kontiki import Client, ConfigError, load_kubeconfig

KUBECONFIG = """\
current-context: dev
contexts:
- name: dev
  context: {cluster: one, user: ann, namespace: shop}
clusters:
- name: one
  cluster: {server: "https://127.0.0.1:6443", certificate-authority: ca.crt}
users:
- name: ann
  user: {token: hunter2}
- name: other
  user: {exec: {command: login}}
"""


class KubeconfigTest(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.write("ca.crt", "the CA")

    def write(self, name, content):
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    def test_every_way_to_save_the_file_gives_the_same_settings(self):
        expected = load_kubeconfig(self.write("config", KUBECONFIG))
        self.assertEqual((expected.namespace, expected.token, expected.ca_pem), ("shop", "hunter2", b"the CA"))
        self.assertNotIn("hunter2", repr(expected))
        for content in [
            KUBECONFIG.replace("\n", "\r\n"),
            codecs.BOM_UTF8 + KUBECONFIG.encode(),
            KUBECONFIG.encode("utf-16"),
            f"---\n{KUBECONFIG}---\n",
            json.dumps(yaml.safe_load(KUBECONFIG), indent="\t"),
        ]:
            self.assertEqual(load_kubeconfig(self.write("config", content)), expected, content)

    def test_the_first_file_wins_and_paths_are_relative_to_their_file(self):
        first = "current-context: mine\nusers: null\ncontexts: [{name: mine, context: {cluster: one}}]"
        paths = [self.directory / "missing", self.write("sub/first", first), self.write("second", KUBECONFIG)]
        with mock.patch.dict(os.environ, KUBECONFIG=os.pathsep.join(map(str, paths))):
            mine, dev = load_kubeconfig(), load_kubeconfig(context="dev")
        self.assertEqual((mine.context, mine.namespace, mine.token, mine.ca_pem), ("mine", "default", "", b"the CA"))
        self.assertEqual(dev.token, "hunter2")

    def test_errors_name_their_cause_and_no_credential(self):
        for old, new, message in [
            ("current-context: dev", "", "current-context is not set"),
            ("current-context: dev", "current-context: prod", 'context "prod" does not exist'),
            ("user: ann", "user: other", 'user "other": exec is not supported'),
            ("certificate-authority: ca.crt", "insecure-skip-tls-verify: true", "insecure-skip-tls-verify is not supported"),
            ("ca.crt", "gone.crt", "gone.crt"),
            ("token: hunter2", "client-key: ca.crt", "must be set together"),
            ("token: hunter2", "as-groups: [admins]", "requires a user"),
            ("token: hunter2", "token: hunter2: x", "line 10"),
            ("namespace: shop", "namespace: [shop]", "namespace must be a str"),
            ("https://", "http://", "expected https://HOST:PORT"),
            (":6443", ":99999", "expected https://HOST:PORT"),
        ]:
            with self.subTest(new), self.assertRaisesRegex(ConfigError, message) as raised:
                Client.from_kubeconfig(self.write("config", KUBECONFIG.replace(old, new)))
            self.assertNotIn("hunter2", str(raised.exception))
