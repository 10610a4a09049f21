"""Tests against a cluster. tests/it/sdk/ runs them, and prepares the contexts of $KUBECONFIG."""

import os
import queue
import subprocess
import sys
import unittest
from pathlib import Path

import grpc
import yaml
from google.protobuf import json_format

from kontiki_sdk import ApiError, Client, Controller, EventType, Informer, Key

POD = """
apiVersion: v1
kind: Pod
metadata: {name: py, creationTimestamp: 2024-01-01T00:00:00Z}
spec:
  containers:
  - name: a
    image: a
    resources: {limits: {cpu: 0.5, memory: 1Gi}}
    livenessProbe: {httpGet: {port: web}, periodSeconds: 3}
    readinessProbe: {tcpSocket: {port: 80}}
  volumes: [{name: v, configMap: {name: settings}}]
"""

CRD = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: pies.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {kind: Pie, plural: pies}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          sizes: {type: array, items: {type: string, enum: ["1"]}, default: ["1"]}
          notes: {type: object, additionalProperties: {x-kubernetes-int-or-string: true}}
"""


class ClusterTest(unittest.TestCase):
    def connect(self, context, **options):
        return self.enterContext(Client.from_kubeconfig(context=context, **options))

    def assert_fails(self, call, *args, **options):
        with self.assertRaises(ApiError) as caught:
            call(*args, **options)
        return caught.exception

    def test_verbs_errors_and_warnings(self):
        warnings = []
        client = self.connect("kontiki", on_warning=warnings.append)
        client.api("v1", "endpoints").list()
        self.assertIn("deprecated", warnings[0])
        api = client.api("v1", "configmaps")
        api.create({"metadata": {"name": "py"}}, dry_run=True)
        error = self.assert_fails(api.get, "py")
        self.assertEqual((error.reason, error.http_status), ("NotFound", 404))

        created = api.create(api.message(metadata={"name": "py"}))
        created.data["a"] = "1"
        api.update(created)
        self.assertEqual(self.assert_fails(api.update, created).reason, "Conflict")
        self.assertEqual(api.patch("py", {"data": {"b": "2"}}).data, {"a": "1", "b": "2"})
        [masked] = api.list(field_selector="metadata.name=py", fields=["data.b"]).items
        self.assertEqual(masked.data, {"b": "2"})
        for incomplete in (masked, json_format.MessageToDict(masked)):
            self.assertIn("incomplete", self.assert_fails(api.update, incomplete).message)
        self.assertEqual(api.get("py", fields="data.a").data, {"a": "1"})
        warnings.clear()
        self.assert_fails(client.api("v1", "endpoints").get, "missing")
        self.assertEqual(len(warnings), 1)
        error = self.assert_fails(api.create, {"metadata": {"name": "Not Valid"}})
        self.assertEqual((error.reason, error.causes[0][0]), ("Invalid", "metadata.name"))

        resource = {"version": "v1", "resource": "configmaps"}
        delete = {"ref": {"resource": resource, "namespace": "default", "name": "py"}}
        client.call("kontiki.api.v1.Resources/Transact", {"writes": [{"delete": delete}]})
        self.assertEqual(self.assert_fails(api.delete, "py").code, grpc.StatusCode.NOT_FOUND)

    def test_manifest_is_accepted(self):
        client = self.connect("kontiki")
        pods = client.api("v1", "pods")
        spec = pods.create(POD, dry_run=True).spec
        [container] = spec.containers
        self.assertEqual(container.resources.limits["cpu"].value, "500m")
        self.assertEqual(container.livenessProbe.handler.httpGet.port.strVal, "web")
        self.assertEqual(container.readinessProbe.handler.tcpSocket.port.intVal, 80)
        source = spec.volumes[0].volumeSource
        self.assertEqual(source.configMap.localObjectReference.name, "settings")

        crds = client.api("apiextensions.k8s.io/v1", "customresourcedefinitions")
        [version] = crds.create(yaml.safe_load(CRD), dry_run=True).spec.versions
        sizes = version.schema.openAPIV3Schema.properties["sizes"]
        self.assertEqual(sizes.items.schema.enum[0].value, '"1"')

        with self.assertRaisesRegex(ValueError, "CustomResourceDefinition.*Pod"):
            pods.create(yaml.safe_load(CRD))
        with self.assertRaisesRegex(ValueError, "2 documents"):
            pods.create(f"{POD}---{POD}")
        with self.assertRaisesRegex(ValueError, "v2"):
            pods.create(yaml.safe_load(POD) | {"apiVersion": "v2"})

    def test_port_is_a_number_or_its_message(self):
        services = self.connect("kontiki").api("v1", "services")
        for port in (8080, {"intVal": 8080}):
            spec = {"ports": [{"port": 80, "targetPort": port}]}
            created = services.create({"metadata": {"name": "py"}, "spec": spec}, dry_run=True)
            self.assertEqual(created.spec.ports[0].targetPort.intVal, 8080)

    def test_delete_takes_write_options(self):
        api = self.connect("kontiki").api("v1", "secrets")
        api.create({"metadata": {"name": "py"}})
        api.delete("py", dry_run=True, propagation_policy="Background")
        api.delete("py", options={"dry_run": True})
        self.assertTrue(api.delete("py").gone)

    def test_write_whose_response_is_lost_is_not_repeated(self):
        api = self.connect("lossy").api("v1", "configmaps")
        for _ in range(2):
            api.create({"metadata": {"generateName": "py-", "labels": {"once": "py"}}})
        self.assertEqual(len(api.list(label_selector="once=py").items), 2)

    def test_informer_resumes_and_lists_again(self):
        direct = self.connect("kontiki").api("v1", "configmaps")
        lossy = self.connect("lossy").api("v1", "configmaps")

        def create(name):
            direct.create({"metadata": {"name": f"py-{name}", "labels": {"watched": "py"}}})

        def on_change(old, new):
            changes.put((Key.of(new or old).name, new is not None))

        changes = queue.Queue()
        create("unseen")
        events = iter(lossy.watch(label_selector="watched=py"))
        start = [EventType.RESET, EventType.ADDED, EventType.SYNCED]
        self.assertEqual([next(events).type for _ in start], start)
        for name in ("break", "last"):
            create(name)
            self.assertEqual(next(events).object.metadata.name, f"py-{name}")
        events.close()

        informer = Informer(lossy.watch(label_selector="watched=py"), on_change)
        self.assertEqual(len({changes.get(timeout=60) for _ in range(3)}), 3)
        direct.delete("py-unseen")
        self.assertEqual(changes.get(timeout=60), ("py-unseen", False))
        self.assertIsNone(informer.get(Key("default", "py-unseen")))
        self.assertEqual(len(informer.list()), 2)

    def test_rejected_token_is_reported_and_reloaded(self):
        directory = Path(os.environ["TOKEN_DIR"])
        (directory / "token").write_text("wrong")
        client = self.connect("token")
        error = self.assert_fails(client.api, "v1", "secrets")
        self.assertEqual(error.code, grpc.StatusCode.UNAUTHENTICATED)

        (directory / "token").write_text((directory / "valid-token").read_text())
        controller = Controller()
        controller.watch(client.api("v1", "secrets").watch())
        error = self.assert_fails(controller.run, print)
        self.assertEqual(error.reason, "Forbidden")
        self.assertIn("system:serviceaccount:default:nobody", error.message)

    def test_plugin_supplies_a_client_certificate(self):
        namespaces = self.connect("plugin").api("v1", "namespaces")
        self.assertEqual(namespaces.get("default").status.phase, "Active")

    def test_deadline_names_the_connection_error(self):
        error = self.assert_fails(self.connect("misnamed", timeout=3).api, "v1", "pods")
        self.assertEqual(error.code, grpc.StatusCode.DEADLINE_EXCEEDED)
        self.assertRegex(error.message, "wrong.example|(?i:verification)")


class InterruptTest(unittest.TestCase):
    def test_program_exits_after_ctrl_c_at_the_start_of_a_call(self):
        # grpcio has registered the call by then, but has no thread that would complete it.
        program = """
from unittest import mock
from kontiki_sdk import Client

with Client.from_kubeconfig() as client:
    with mock.patch("threading.Thread.start", side_effect=KeyboardInterrupt):
        client.api("v1", "pods")
"""
        done = subprocess.run(
            [sys.executable, "-c", program], capture_output=True, timeout=90, check=False
        )
        self.assertIn(b"KeyboardInterrupt", done.stderr)
