"""The objects that docs/admin/security.md tells administrators to apply are valid and behave as described."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from bare_api_server import wait_until

DOCUMENT = Path(__file__).parents[3] / "docs/admin/security.md"
BLOCKS = re.findall(r"^```yaml\n(.*?)^```$", DOCUMENT.read_text(), flags=re.MULTILINE | re.DOTALL)
OBJECTS: dict[str, dict[str, Any]] = {
    part["kind"]: part
    for block in BLOCKS
    for part in yaml.safe_load_all(block)
    if part is not None and not part["apiVersion"].startswith("cert-manager.io/")  # no schemas are available for it
}


@pytest.mark.parametrize("kind", sorted(OBJECTS))
def test_every_manifest_fits_the_newest_kubernetes_schema(kind: str) -> None:
    kubernetes_validate.validate(OBJECTS[kind], kubernetes_validate.latest_version(), strict=True)


def with_init_container(**container: Any) -> dict[str, Any]:
    return {"podTemplate": {"spec": {"initContainers": [{"name": "fetch", **container}]}}}


def test_the_image_policy_admits_only_the_named_registry(api_namespace):
    namespace, server = api_namespace, api_namespace.server
    policy = {**OBJECTS["ValidatingAdmissionPolicy"], "metadata": {"name": namespace.name}}
    binding = {**OBJECTS["ValidatingAdmissionPolicyBinding"], "metadata": {"name": namespace.name}}
    # Bound to this namespace only, because other tests share the server.
    selector = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace.name}}}
    binding["spec"] = {**binding["spec"], "policyName": namespace.name, "matchResources": selector}
    for plural, document in (("policies", policy), ("policybindings", binding)):
        server.request("POST", f"/apis/admissionregistration.k8s.io/v1/validatingadmission{plural}", document).checked()

    def create(**fields):
        spec = {"environment": {"id": "CartPole-v1"}, **fields}
        run = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "pole"}, "spec": spec}
        return namespace.create(run, dry_run=True)

    wait_until("the policy is in force", lambda: not create(worker={"image": "docker.io/mine:1"}).ok)
    for image in ("docker.io/mine:1", "registry.example.com.evil.org/mine:1"):
        assert "ValidatingAdmissionPolicy" in create(worker={"image": image}).message
        assert "ValidatingAdmissionPolicy" in create(worker=with_init_container(image=image)).message
    own = {"image": "registry.example.com/mine:1"}
    create().checked()
    for worker in ({}, {"podTemplate": {}}, own, with_init_container(**own), with_init_container(command=["true"])):
        create(worker=worker).checked()
