"""Tests of leader election against the cluster in $KUBECONFIG."""

import json
import time
import unittest

from test_cluster import CRD, POD

from kontiki_sdk import ApiError, Client, Controller, LeaseLost

EAGER = {"lease_duration": 60, "retry_period": 0.2}

DEPLOYMENT = """
metadata: {name: fenced}
spec:
  replicas: 0
  selector: {matchLabels: {a: b}}
  template: {metadata: {labels: {a: b}}, spec: {containers: [{name: a, image: a}]}}
"""


class ElectionTest(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.client = self.enterContext(Client.from_kubeconfig())
        self.leases = self.client.api("coordination.k8s.io/v1", "leases")

    def wait_for_api(self, client, api_version, plural):
        for _ in range(600):
            try:
                return client.api(api_version, plural)
            except LookupError:
                time.sleep(0.1)
        self.fail(f"{plural} are not served")

    def test_leader_writes_across_renewals_and_releases(self):
        with self.client.lead("renewed", **EAGER) as leader:
            api = leader.api("v1", "configmaps")
            api.create("metadata: {name: renewed, finalizers: [example.com/a]}")
            renewals = set()
            while len(renewals) < 4:
                renewals.add(self.leases.get("renewed").spec.renewTime.ToJsonString())
                api.patch("renewed", {"data": {"a": str(time.time())}})
            masked = api.get("renewed", fields="metadata")
            self.assertRaisesRegex(ApiError, "incomplete", api.update, masked)
            self.assertFalse(api.delete("renewed").gone)
            api.apply({"metadata": {"name": "gone"}}, field_manager="test")
            self.assertTrue(api.delete("gone").gone)
            self.assertRaisesRegex(ApiError, "NotFound", api.delete, "gone")
            self.assertRaises(ValueError, leader.call, f"{api.service}/DeleteCollection", {})
        self.assertEqual(self.leases.get("renewed").spec.holderIdentity, "")

    def test_leader_writes_the_same_objects_as_any_client(self):
        leader = self.enterContext(self.client.lead("typed"))
        lease = "{metadata: {name: a}, spec: {renewTime: '2024-01-01T00:00:00.000000Z'}}"
        for resource, text in [
            (("v1", "pods"), POD),
            (("v1", "secrets"), "{metadata: {name: a}, data: {a: /+8=}}"),
            (("apps/v1", "deployments"), DEPLOYMENT),
            (("coordination.k8s.io/v1", "leases"), lease),
            (("apiextensions.k8s.io/v1", "customresourcedefinitions"), CRD),
        ]:
            # The name of a token's volume is random.
            text = text.replace("\n  volumes:", "\n  automountServiceAccountToken: no\n  volumes:")
            plain = self.client.api(*resource).create(text, dry_run=True)
            for source in (text, plain):
                fenced = leader.api(*resource).create(source, dry_run=True, field_validation="Strict")
                fenced.metadata.CopyFrom(plain.metadata)
                self.assertEqual(str(fenced), str(plain))

        deployments = leader.api("apps/v1", "deployments")
        deployments.create(DEPLOYMENT)
        scale = {"metadata": {"name": "fenced"}, "spec": {"replicas": 2}}
        scaled = deployments.update(scale, subresource="scale", dry_run=True)
        self.assertEqual(scaled.spec.replicas, 2)

    def test_update_keeps_what_a_message_cannot_show(self):
        leader = self.enterContext(self.client.lead("custom"))
        crds = leader.api("apiextensions.k8s.io/v1", "customresourcedefinitions")
        crds.create(CRD.replace("pies", "tarts").replace("Pie", "Tart"))
        tarts = self.wait_for_api(leader, "example.com/v1", "tarts")
        tarts.create({"metadata": {"name": "a"}, "sizes": []})
        tarts.patch("a", {"notes": {"large": 2**53 + 1}})
        tart = tarts.get("a")
        tart.notes["new"].number_value = 1
        tarts.update(tart)
        ref = {"resource": {"group": "example.com", "resource": "tarts"}, "name": "a"}
        stored = json.loads(leader.call("kontiki.api.v1.Resources/Get", {"ref": ref}).raw)
        self.assertEqual((stored["sizes"], stored["notes"]), ([], {"large": 2**53 + 1, "new": 1}))

    def test_deposed_leader_cannot_write_before_it_notices(self):
        with (
            self.assertLogs("kontiki_sdk", "WARNING"),
            self.client.lead("deposed", lease_duration=3600, retry_period=600) as leader,
        ):
            self.leases.patch("deposed", {"spec": {"holderIdentity": "other"}})
            self.assertRaises(LeaseLost, leader.api("v1", "secrets").create, "metadata: {name: b}")
        self.assertRaisesRegex(ApiError, "NotFound", self.client.api("v1", "secrets").get, "b")
        self.assertEqual(self.leases.get("deposed").spec.holderIdentity, "other")

    def test_controller_ends_when_its_lease_is_lost(self):
        with self.assertRaises(LeaseLost), self.client.lead("deleted", **EAGER) as leader:
            controller = Controller()
            controller.watch(leader.api("v1", "secrets").watch())
            self.leases.delete("deleted")
            controller.run(lambda key: None)

    def test_lease_expires_by_the_candidates_own_clock(self):
        for year in ("2001", "2201"):
            spec = {"holderIdentity": "other", "leaseDurationSeconds": 1}
            spec["renewTime"] = f"{year}-01-01T00:00:00Z"
            self.leases.create({"metadata": {"name": year}, "spec": spec})
            start = time.monotonic()
            with self.client.lead(year, **EAGER):
                self.assertGreaterEqual(time.monotonic() - start, 1)
                self.assertEqual(self.leases.get(year).spec.leaseTransitions, 1)
