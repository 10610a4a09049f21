"""Tests that need no cluster: `python3 -m unittest tests/test_offline.py`."""

import itertools
import json
import os
import signal
import sys
import tempfile
import threading
import time
import traceback
import unittest
from pathlib import Path
from unittest import mock

from kontiki_sdk import Config, ConfigError, Controller, Key, WorkQueue, manifest, parse_manifests
from kontiki_sdk.watch import Event, EventType

REPOSITORY = Path(__file__).resolve().parents[4]

SECOND = """
current-context: other
contexts: [{name: other, context: {cluster: c-1, user: u, namespace: shop}}]
clusters:
- {name: c, cluster: {server: 'https://shadowed', certificate-authority: ca.crt}}
- {name: c-1, cluster: {server: 'https://one:7443/', certificate-authority: ca.crt}}
- {name: c-2, cluster: {server: 'https://foreign', certificate-authority-data: b3RoZXI=}}
- {name: c-3, cluster: {server: 'https://named', certificate-authority: ca.crt, tls-server-name: a}}
- {name: d, cluster: {server: 'https://unrelated', certificate-authority: ca.crt}}
"""


class KubeconfigTest(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def load(self, cluster, user):
        cluster = {"server": "https://first", "certificate-authority-data": "Y2E=", **cluster}
        config = {
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": cluster}],
            "users": [{"name": "u", "user": user}],
        }
        (self.dir / "config").write_text(json.dumps(config))
        return Config(self.dir / "config")

    def test_servers_are_the_entries_with_the_clusters_prefix_and_ca(self):
        self.load({}, {})
        (self.dir / "second").write_text(SECOND)
        (self.dir / "ca.crt").write_text("ca")
        paths = os.pathsep.join(str(self.dir / name) for name in ("config", "missing", "second"))
        with mock.patch.dict(os.environ, KUBECONFIG=paths):
            config = Config()
            self.assertEqual(config.servers, [("first", 443), ("one", 7443)])
            self.assertEqual(config.namespace, "default")
            config = Config(context="other")
            self.assertEqual((config.servers, config.namespace), ([("one", 7443)], "shop"))

    def test_token_file_wins_over_token_and_plugin(self):
        (self.dir / "token").write_text("from-file\n")
        user = {"token": "inline", "tokenFile": "token", "exec": {"command": "false"}}
        credentials = self.load({}, user).credentials()
        self.assertEqual(credentials.token, "from-file")
        self.assertNotIn("from-file", repr(credentials))

    def test_unreadable_token_file_falls_back_to_the_last_token(self):
        config = self.load({}, {"token": "inline", "tokenFile": "token"})
        self.assertEqual(config.credentials().token, "inline")
        (self.dir / "token").write_text("from-file")
        self.assertEqual(config.credentials().token, "from-file")
        (self.dir / "token").unlink()
        with self.assertLogs("kontiki_sdk", "WARNING") as logs:
            for _ in range(2):
                self.assertEqual(config.credentials().token, "from-file")
        self.assertEqual(len(logs.output), 1)

    def test_plugin_gets_its_arguments_and_sets_the_expiry(self):
        output = {"status": {"token": "t", "expirationTimestamp": "1970-01-01T00:01:00Z"}}
        env = [{"name": "OUT", "value": json.dumps(output)}]
        plugin = {"command": "sh", "args": ["-c", 'echo "$OUT"'], "env": env}
        credentials = self.load({}, {"exec": plugin}).credentials()
        self.assertEqual((credentials.token, credentials.expires), ("t", 60))

    def test_unusable_settings_are_refused_by_name(self):
        for cluster, user, expected in [
            ({"server": "http://a"}, {}, "https://HOST:PORT"),
            ({"server": "https://a/prefix"}, {}, "https://HOST:PORT"),
            ({"proxy-url": "socks5://a"}, {}, "`proxy-url`"),
            ({"insecure-skip-tls-verify": True}, {}, "`insecure-skip"),
            ({}, {"as-groups": ["a"]}, "`as-groups`"),
            ({}, {"client-key-data": "Y2E="}, "both a client certificate"),
            ({}, {"tokenFile": "missing"}, "the tokenFile of user"),
            ({}, {"exec": {"command": "false"}}, "exit status 1"),
            ({}, {"exec": {"command": "echo", "args": ['{"status": {}}']}}, "neither"),
            ({}, {"exec": {"interactiveMode": "Always"}}, "not supported"),
        ]:
            with self.subTest(expected), self.assertRaisesRegex(ConfigError, expected):
                self.load(cluster, user).credentials()


class ManifestTest(unittest.TestCase):
    def test_manifests_are_read_as_in_the_other_clients(self):
        for case in json.loads((REPOSITORY / "proto/clients/manifest-cases.json").read_bytes()):
            for text in (case["text"], case["text"].lstrip("\ufeff").encode("utf-16")):
                if case["objects"] is None:
                    self.assertRaisesRegex(ValueError, "invalid manifest", parse_manifests, text)
                else:
                    self.assertEqual(parse_manifests(text), case["objects"])

    def test_inline_groups_are_those_of_the_server(self):
        schema = (REPOSITORY / "apiserver/registry/data/schema.txt").read_text()
        inline = {words[1] for words in map(str.split, schema.splitlines()) if "inline" in words[2:]}
        self.assertEqual(manifest.INLINE_GROUPS, inline)


class ControllerTest(unittest.TestCase):
    def test_each_key_is_delivered_once_at_its_earliest_time(self):
        queue = WorkQueue()
        for name, delay in [("never", 3600), ("b", 3600), ("a", 0), ("b", 0), ("a", 0), ("a", 3600)]:
            queue.add(Key("", name), delay)
        queue.add(Key("", "c"), 0.01)
        self.assertEqual([next(queue).name for _ in range(3)], ["a", "b", "c"])

    def test_key_is_reconciled_again_after_an_error_or_a_delay(self):
        controller = Controller()
        controller.queue.add(Key("", "a"))
        steps = [controller.stop, lambda: 0, lambda: 1 / 0]
        with self.assertLogs("kontiki_sdk", "ERROR"):
            controller.run(lambda key: steps.pop()())
        self.assertEqual(steps, [])


class SignalTest(unittest.TestCase):
    def setUp(self):
        self.addCleanup(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        self.controller = Controller()
        signal.signal(signal.SIGTERM, lambda *_: self.controller.stop())
        self.returned = threading.Event()
        self.has_hung = False

    def signal_while_waiting(self):
        """A signal that another thread receives does not interrupt a wait of the main thread."""
        main = threading.main_thread().ident
        while not self.is_waiting_in_run(sys._current_frames()[main]):
            time.sleep(0.01)
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
        if not self.returned.wait(20):
            self.has_hung = True
            self.controller.stop()

    @staticmethod
    def is_waiting_in_run(frame):
        stack = [caller.f_code for caller, _ in traceback.walk_stack(frame)]
        return stack[0].co_name == "wait" and Controller.run.__code__ in stack

    def assert_stops(self):
        threading.Thread(target=self.signal_while_waiting).start()
        self.controller.run(lambda key: None)
        self.returned.set()
        self.assertFalse(self.has_hung)

    def test_idle_controller_handles_a_signal(self):
        self.assert_stops()

    def test_controller_handles_a_signal_before_its_caches_are_complete(self):
        closed = threading.Event()
        watch = mock.MagicMock(revision=0, close=closed.set)
        watch.__iter__.return_value = iter(closed.wait, True)
        self.controller.watch(watch)
        self.assert_stops()

    def test_handler_that_interrupts_a_reconcile_cancels_no_watch(self):
        closed = threading.Event()
        watch = mock.MagicMock(revision=0, close=closed.set)
        listing = [Event(EventType.RESET), Event(EventType.SYNCED)]
        watch.__iter__.return_value = itertools.chain(listing, iter(closed.wait, True))
        self.controller.watch(watch)
        self.controller.queue.add(Key("", "a"))
        closed_by_handler = []

        def reconcile(key):
            signal.raise_signal(signal.SIGTERM)
            closed_by_handler.append(closed.is_set())

        self.controller.run(reconcile)
        self.assertEqual((closed_by_handler, closed.is_set()), ([False], True))
