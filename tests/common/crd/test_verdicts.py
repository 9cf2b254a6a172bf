"""Real API servers with the CRD and `gala validate` accept and refuse the same documents.

The checks that only `gala validate` makes are compared with the servers' verdict on pods in spec/test_admission.py.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from bare_api_server import CRDS, ApiNamespace, ApiResponse, BareApiServer, wait_until
from conda_forge import OLDEST_KUBERNETES
from gala import crd, spec
from gala.crd import admission_rules
from gala.errors import SpecError
from run_documents import CHOSEN_ALGORITHMS, CORRECTION, MINIMAL

SCHEMA: dict[str, Any] = crd.definition()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
WORDS = ["a", "A", "", "pong", "a.b/c", "ALE/Pong-v5", "GALA_X", "gala-x", "gala.dev/x", "nvidia.com/gpu", "500m",
         "4Gi", "mine:Own", "Exists", "-1", "7e-4", "a\n", "/data", "/a:b", "x" * 64, "x" * 260, "ü",
         "Ring", "s3://a", "gs://a/b", "az://a/b c", "file:///a", "file://a"]  # fmt: skip
ODD = st.sampled_from([None, True, 0, 1, -1, 2.0, 0.5, "", "a", "1", [], {}, [None], {"a": None}])
JSON = st.recursive(st.sampled_from([None, True, 1, 0.5, "a"]), lambda inner: st.dictionaries(st.just("k"), inner))


def rarely(unusual: st.SearchStrategy[Any], usual: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    # 17, because Hypothesis favours the ends of a range.
    return st.integers(0, 29).flatmap(lambda draw: unusual if draw == 17 else usual)


def values(schema: dict[str, Any]) -> st.SearchStrategy[Any]:
    """Values near the schema's bounds: mostly just inside, sometimes outside or of another type."""
    return rarely(ODD, _usual(schema))


def _usual(schema: dict[str, Any]) -> st.SearchStrategy[Any]:
    kind = schema.get("type", "quantity")
    nothing = [None] * 4 if schema.get("nullable") else []
    if "enum" in schema:
        return st.sampled_from([*schema["enum"], *schema["enum"], schema["enum"][0].lower()])
    if kind == "quantity":
        return st.sampled_from([0, 2, "2", "500m", "4Gi", ".5", "1e3", "1e100", "+1", 1.0, "4 Gi", -1, "-1", 0.5])
    if kind in ("integer", "number"):
        low, high = schema.get("minimum", 0), schema.get("maximum", 10)
        inside = [low, low + 1, low + 3, high - 1, high, float(high)]
        return st.sampled_from([*inside, *inside, *inside, low - 1, high + 1, low + 0.5, *nothing])
    if kind == "boolean":
        return st.booleans()
    if kind == "string":
        fitting = [word for word in WORDS if _fits(word, schema)]
        return st.sampled_from([*fitting, *fitting, *fitting, *fitting, *WORDS])
    if kind == "array":
        return st.lists(values(schema["items"]), max_size=3)
    if "properties" in schema:
        return objects(schema)
    entry = schema.get("additionalProperties", {})
    inner = values(entry) if "type" in entry or "anyOf" in entry else JSON
    return st.dictionaries(st.sampled_from(["a", "b", "cpu", "nvidia.com/gpu", "gala.dev/x"]), inner, max_size=2)


def _fits(word: str, schema: dict[str, Any]) -> bool:
    in_bounds = schema.get("minLength", 0) <= len(word) <= schema["maxLength"]
    return in_bounds and bool(re.fullmatch(schema.get("pattern", "(?s).*"), word))


def objects(schema: dict[str, Any]) -> st.SearchStrategy[dict[str, Any]]:
    """Few fields at a time, so that a document is as often acceptable as not."""
    fields = {name: values(field) for name, field in schema["properties"].items()}
    names = st.lists(st.sampled_from(sorted(fields)), unique=True, max_size=3)
    chosen = names.flatmap(lambda some: st.fixed_dictionaries({name: fields[name] for name in some}))
    required = st.fixed_dictionaries({name: fields[name] for name in schema.get("required", [])})
    typo = rarely(st.just({"nmae": 1}), st.just({}))
    return st.tuples(required, chosen, typo).map(lambda parts: parts[0] | parts[1] | parts[2])


SPEC = SCHEMA["properties"]["spec"]
TRAINER = SPEC["properties"]["trainer"]
RINGS = st.fixed_dictionaries(
    {
        "learners": st.sampled_from([1, 2, 3, 4, 5, 8, 9, 512, 513, 1024]),
        "topology": st.fixed_dictionaries(
            {"type": st.sampled_from(["Ring", "Exponential", "OnePeerExponential", "Complete"])},
            optional={"peers": st.sampled_from([1, 2, 3, 4, 7, 8, 9, 10, 11, 1023, None])},
        ),
    }
)
STOPS = st.fixed_dictionaries(
    {
        "totalSteps": st.sampled_from([1, 100, 101, 10**6]),
        "evaluation": st.fixed_dictionaries(
            {"stopAtReturn": st.sampled_from([18, -0.5, None])},
            optional={"everySteps": st.sampled_from([0, 1, 99, 100, 10**6, None])},
        ),
    }
)
CUSTOM_TRAINERS = st.fixed_dictionaries(
    {"algorithm": st.sampled_from(["GALA", "GALA", "GALA", "GALA-PPO"]), "trainer": values(TRAINER)},
    optional={"environment": st.sampled_from([None, None, {"id": "CartPole-v1"}, {"id": ""}, {}])},
)
DOCUMENTS = {
    **{name: st.fixed_dictionaries({name: values(f)}) for name, f in SPEC["properties"].items() if name != "trainer"},
    "custom trainer": CUSTOM_TRAINERS,
    "topology and learners": RINGS,
    "an early end": STOPS,
    "everything": objects(SPEC),
}
IN_THE_CRD = tuple(rule["message"].partition("; ")[0] for rule in admission_rules.build_rules())


@pytest.fixture(scope="module")
def namespace(each_api_server: BareApiServer) -> ApiNamespace:
    """A namespace for dry runs, which leave it empty."""
    return each_api_server.create_namespace()


def errors(response: ApiResponse) -> list[str]:
    assert response.status in (200, 201, 400, 422), response.message
    return [] if response.ok else [cause["message"] for cause in response.causes] or [response.message]


def as_kubectl_sends(document: dict[str, Any]) -> dict[str, Any]:
    """kubectl's YAML reader turns 4.0 into 4. CEL cannot evaluate a float in an integer field."""
    return json.loads(json.dumps(document), parse_float=lambda text: int(n) if (n := float(text)).is_integer() else n)


def both(namespace: ApiNamespace, document: dict[str, Any]) -> tuple[list[str], list[str]]:
    """Return the API server's errors, and those of `gala validate` that the CRD is meant to find too."""
    server = errors(namespace.create(as_kubectl_sends(document), dry_run=True))
    if isinstance(fields := document.get("spec"), dict) and fields.get("learners") is None:
        document = {**document, "spec": fields | {"learners": 1}}  # an API server has only constant defaults
    try:
        found = spec.find_cluster_problems(spec.parse(document))
    except SpecError as error:
        return server, str(error).splitlines()
    return server, [str(it) for it in found if it.message.startswith(IN_THE_CRD) and "volumes[" not in it.path]


def update(namespace: ApiNamespace, old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Create `old`, and return the errors of replacing it with `new`."""
    metadata = namespace.create({**old, "metadata": {"generateName": "old-"}}).checked()["metadata"]
    path = namespace.path("galaruns", metadata["name"])
    return errors(namespace.server.request("PUT", path, {**as_kubectl_sends(new), "metadata": metadata}, dryRun="All"))


@pytest.mark.parametrize("part", DOCUMENTS)
def test_python_and_the_api_server_accept_and_refuse_the_same_documents(namespace: ApiNamespace, part: str) -> None:
    verdicts: dict[str, bool] = {}

    @settings(
        max_examples=60,
        deadline=None,
        derandomize=True,
        suppress_health_check=list(HealthCheck),
        database=None,
        phases=[Phase.explicit, Phase.generate],
    )
    @given(DOCUMENTS[part])
    @example({part if part in SPEC["properties"] else "learners": []})
    def agree(fields: dict[str, Any]) -> None:
        if (key := json.dumps(fields, sort_keys=True)) not in verdicts:
            server, python = both(namespace, with_spec(fields))
            assert bool(server) == bool(python), f"API server: {server}, Python: {python}"
            verdicts[key] = not server

    agree()
    # The two sides must not agree merely by refusing everything or nothing.
    assert set(verdicts.values()) == {True, False}


def is_valid(document: dict[str, Any]) -> bool:
    try:
        spec.validate(document)
    except SpecError:
        return False
    return True


def test_python_and_the_api_server_agree_on_names_and_name_prefixes(namespace: ApiNamespace) -> None:
    names = [
        "pong",
        "p",
        "p" * 45,
        "p" * 46,
        "p" * 50,
        "p" * 51,
        "1a",
        "a1",
        "Pong",
        "a-",
        "-",
        "a.b",
        "a_b",
        "a\n",
        "ü",
    ]
    for name in [*names, "", None, 7]:
        for metadata in ({"name": name}, {"generateName": name}, {"name": "pong", "generateName": name}):
            document = {**MINIMAL, "metadata": metadata}
            assert is_valid(document) == (not errors(namespace.create(document, dry_run=True))), metadata


KEYS = ["a", "A_b.c", "a.b/c", "a b", "", "/a", "a/", "a/b/c", "-a", "a-", "a..b/c", "a.-b/c", "Example.com/a", "ü",
        "a\n", "x" * 63, "x" * 64, f"{'x' * 253}/a", f"{'x' * 254}/a"]  # fmt: skip


@pytest.mark.parametrize("field", ["labels", "annotations"])
def test_python_and_the_api_server_agree_on_keys_and_values(namespace: ApiNamespace, field: str) -> None:
    entries = [{key: "a"} for key in KEYS] + [{"a": value} for value in (*KEYS, 1, True, "x" * 5000, "x" * 270_000)]
    entries.append({f"k{number}": "a" for number in range(65)})
    for entry in entries:
        documents = [
            {**MINIMAL, "metadata": {"name": "pong", field: entry}},
            with_spec({"worker": {"podTemplate": {"metadata": {field: entry}}}}),
            *([with_spec({"worker": {"nodeSelector": entry}})] if field == "labels" else []),
        ]
        for document in documents:
            assert is_valid(document) == (not errors(namespace.create(document, dry_run=True))), str(document)[:500]


@pytest.mark.parametrize(
    ("request_", "limit", "accepted"),
    [
        *((request, limit, True) for request, limit in [(2, 2), ("500m", 1), ("1G", "1Gi"), ("1e3", "1k"), (9, "10")]),
        *((request, limit, False) for request, limit in [(2, 1), (1, "999m"), ("1Gi", "1G"), ("10", 9), (".5", 0)]),
    ],
)
def test_a_request_is_compared_with_its_limit_by_value(
    namespace: ApiNamespace, request_: int | str, limit: int | str, accepted: bool
) -> None:
    resources = {"requests": {"cpu": request_, "memory": "1Gi"}, "limits": {"cpu": limit}}
    server, python = both(namespace, with_spec({"worker": {"resources": resources}}))
    assert (not server, not python) == (accepted, accepted)


def with_init_container(**container: Any) -> dict[str, Any]:
    return {"worker": {"podTemplate": {"spec": {"initContainers": [container]}}}}


def claim_with(**metadata: Any) -> dict[str, Any]:
    """Return a spec with an ephemeral volume whose claim has this metadata."""
    template = {"metadata": metadata, "spec": {"resources": {"requests": {"storage": "1Gi"}}}}
    volume = {"name": "a", "ephemeral": {"volumeClaimTemplate": template}}
    return {"worker": {"podTemplate": {"spec": {"volumes": [volume]}}}}


@pytest.mark.parametrize(
    ("quantity", "accepted"),
    [("1e99", True), ("1E-99", True), ("1e+5", True), ("1e100", False), ("1e9999999", False), ("1e-100", False)],
)
@pytest.mark.parametrize("part", ["requests", "limits"])
def test_an_exponent_of_a_quantity_has_at_most_two_digits(
    namespace: ApiNamespace, part: str, quantity: str, accepted: bool
) -> None:
    server, python = both(namespace, with_spec({"worker": {"resources": {part: {"cpu": quantity}}}}))
    assert (not server, not python) == (accepted, accepted)
    assert accepted or "an exponent has at most two digits" in python[0]


@pytest.mark.parametrize(
    ("path", "accepted"),
    [
        *((path, True) for path in ("/data", "/data/", "/a/.b/..c/...", "/etc/galaxy", "/a b", "/etc", "/..a")),
        *((path, False) for path in ("", "/", "//", "data", "/a:b", "/.", "/..", "/a/.", "/a/..", "/a//")),
        *((path, False) for path in ("/etc//gala", "/etc/./gala", "//etc/gala", "/etc/x/../gala", "/etc/gala/")),
    ],
)
def test_a_mount_path_has_no_empty_or_dotted_part_and_does_not_lead_to_the_plan(
    namespace: ApiNamespace, path: str, accepted: bool
) -> None:
    pod = {"volumes": [{"name": "a", "emptyDir": {}}], "volumeMounts": [{"name": "a", "mountPath": path}]}
    server, python = both(namespace, with_spec({"worker": {"podTemplate": {"spec": pod}}}))
    assert (not server, not python) == (accepted, accepted)


def pod_metadata(**metadata: Any) -> dict[str, Any]:
    return {"worker": {"podTemplate": {"metadata": metadata}}}


NEVER_STARTS = {
    "request above its limit": {"worker": {"resources": {"requests": {"a.b/c": 2}, "limits": {"a.b/c": "1"}}}},
    "empty checkpoint volume": {"checkpoint": {"volume": {"size": 0}}},
    "empty checkpoint volume with a unit": {"checkpoint": {"volume": {"size": "0Gi"}}},
    "malformed key of nodeSelector": {"worker": {"nodeSelector": {"a..b/c": "d"}}},
    "malformed label key": pod_metadata(labels={"a..b/c": "d"}),
    "malformed annotation key": pod_metadata(annotations={"a..b/c": "d"}),
    "pod-group label": pod_metadata(labels={"kueue.x-k8s.io/pod-group-name": "a"}),
    "pod-group annotation": pod_metadata(annotations={"kueue.x-k8s.io/pod-group-total-count": "4"}),
}
CASES = {
    **NEVER_STARTS,
    "no environment": {"environment": None},
    "minibatches without an environment": {
        "algorithm": "GALA-PPO",
        "environment": None,
        "hyperparameters": {"rolloutLength": 8},
    },
    "an algorithm without its trainer": {"algorithm": "GALA"},
    "a trainer with another algorithm": {"algorithm": "GALA-PPO", "trainer": {"id": "mine:Own"}},
    "TLS enabled with PPO": {"algorithm": "PPO", "gossip": {"tls": {"enabled": True}}},
    "a certificate without TLS": {"gossip": {"tls": {"enabled": False, "secretName": "gala-tls"}}},
    "TLS with A2C": {"algorithm": "A2C", "gossip": {"tls": {"secretName": "gala-tls"}}},
    "a server or learner alone": {"algorithm": "IMPALA", "learners": 1},
    "more minibatches than steps": {
        "algorithm": "GALA-PPO",
        "environment": {"id": "CartPole-v1", "simulators": 1},
        "hyperparameters": {"rolloutLength": 2, "minibatches": 3},
    },
    "an auxiliary loss without PPO": {"hyperparameters": {"auxiliaryCoefficient": 1}},
    "experience without SAC": {"algorithm": "GALA-PPO", "experience": [{"run": "runs/first"}]},
    "experience of two kinds in one": {"algorithm": "GALA-SAC", "experience": [{"run": "a", "minari": "b-v0"}]},
    "MB with a critic": {"algorithm": "GALA-MB", "policy": {"critic": {"hiddenSizes": [8]}}},
    "MB without normalisation": {"algorithm": "GALA-MB", "policy": {"normalizeObservations": False}},
    "SAC with an LSTM": {"algorithm": "GALA-SAC", "policy": {"memory": {"id": "lstm"}}},
    "SAC with memory": {"algorithm": "GALA-SAC", "policy": {"recurrent": True}},
    "SAC with gSDE": {"algorithm": "GALA-SAC", "policy": {"stateDependentExploration": {}}},
    "SAC with a staleness bound": {"algorithm": "GALA-SAC", "gossip": {"maxStaleness": 0}},
    "SAC with rare exchanges": {"algorithm": "GALA-SAC", "gossip": {"everyUpdates": 2}},
    "SAC with diagnostics": {"algorithm": "GALA-SAC", "diagnostics": {"everyUpdates": 1}},
    "a target KL without PPO": {"hyperparameters": {"targetKl": 0.01}},
    "an adaptive rate without a target": {"algorithm": "PPO", "hyperparameters": {"learningRateSchedule": "adaptive"}},
    "patience without a periodic evaluation": {"evaluation": {"patience": 2, "everySteps": 0}},
    "a gate without a controller": {"evaluation": {"failIfWorse": True}},
    "a gate without limits": {"evaluation": {"failIfLimitBroken": True, "limits": []}},
    "limits with a trainer": {"trainer": {"id": "a:B"}, "evaluation": {"limits": [{"key": "peak", "atMost": 1}]}},
    "a limit without a bound": {"evaluation": {"limits": [{"key": "peak"}]}},
    "a limit that nothing keeps": {"evaluation": {"limits": [{"key": "peak", "atLeast": 2, "atMost": 1.5}]}},
    "hindsight with a correction": {
        "algorithm": "GALA-SAC",
        "hyperparameters": {"hindsight": True},
        "environment": {"id": "a:B", "controller": {"id": "a:c", "correction": True}},
    },
    "a reversed range of rewards": {"hyperparameters": {"rewardRange": {"min": 1, "max": -1}}},
    "patience without a server": {"evaluation": {"patience": 2, "servers": 0}},
    "a probe without a sidecar": with_init_container(name="a", image="a", startupProbe={"grpc": {"port": 1}}),
    "a probe without a check": with_init_container(name="a", image="a", restartPolicy="Always", startupProbe={}),
    "a hook without an action": with_init_container(
        name="a", image="a", restartPolicy="Always", lifecycle={"preStop": {}}
    ),
    "a privileged container": with_init_container(name="a", image="a", securityContext={"privileged": True}),
    "escalation": with_init_container(name="a", image="a", securityContext={"allowPrivilegeEscalation": True}),
    "a container that may be root": with_init_container(name="a", image="a", securityContext={"runAsNonRoot": False}),
    "an empty projection": {
        "worker": {"podTemplate": {"spec": {"volumes": [{"name": "a", "projected": {"sources": [{}]}}]}}}
    },
    "tracking without a tracker": {"tracking": {"secretName": "tracker"}},
    "stopAtReturn without a periodic evaluation": {"totalSteps": 1000, "evaluation": {"stopAtReturn": 1}},
    "stopAtReturn with everySteps 0": {"evaluation": {"stopAtReturn": 1, "everySteps": 0}},
    "ring with as many peers as learners": {"learners": 4, "topology": {"peers": 4}},
    "exponential with more peers than powers of two": {"learners": 4, "topology": {"type": "Exponential", "peers": 3}},
    "one peer is one peer": {"topology": {"type": "OnePeerExponential", "peers": 2}},
    "complete takes no peers": {"topology": {"type": "Complete", "peers": 3}},
    "staleness below what every updates needs": {"gossip": {"everyUpdates": 4, "maxStaleness": 2}},
    "reserved variable": {"worker": {"env": [{"name": "GALA_RANK", "value": "1"}]}},
    "value and valueFrom": {
        "worker": {"env": [{"name": "A", "value": "1", "valueFrom": {"secretKeyRef": {"name": "a", "key": "b"}}}]}
    },
    "no source of a value": {"worker": {"env": [{"name": "A", "valueFrom": {}}]}},
    "two sources of a value": {
        "worker": {
            "env": [
                {"name": "A", "valueFrom": {"secretKeyRef": {"name": "a", "key": "b"}, "fieldRef": {"fieldPath": ""}}}
            ]
        }
    },
    "no source of variables": {"worker": {"envFrom": [{"prefix": "A"}]}},
    "reserved prefix": {"worker": {"envFrom": [{"prefix": "GALA_", "secretRef": {"name": "a"}}]}},
    "init container with the learner's name": with_init_container(name="learner", image="a"),
    "init container without anything to run": with_init_container(name="a"),
    "init container with the operator's volume": with_init_container(
        name="a", image="a", volumeMounts=[{"name": "gala-tls", "mountPath": "/a"}]
    ),
    "toleration with Exists and a value": {
        "worker": {"tolerations": [{"key": "a", "operator": "Exists", "value": "b"}]}
    },
    "toleration without a key": {"worker": {"tolerations": [{"value": "b"}]}},
    "toleration seconds without NoExecute": {"worker": {"tolerations": [{"key": "a", "tolerationSeconds": 1}]}},
    "gpu in requests": {"worker": {"resources": {"requests": {"nvidia.com/gpu": 1}}}},
    "gpu in limits": {"worker": {"resources": {"limits": {"nvidia.com/gpu": "1"}}}},
    "GPU resource without a domain": {"worker": {"gpuResourceName": "cpu"}},
    "GPU resource of Kubernetes": {"worker": {"gpuResourceName": "kubernetes.io/gpu"}},
    "named GPU in limits": {"worker": {"gpuResourceName": "a.b/c", "resources": {"limits": {"a.b/c": 1}}}},
    "claim without a source": {"worker": {"resourceClaims": [{"name": "a"}]}},
    "claim without GPUs": {"worker": {"gpus": 0, "resourceClaims": [{"name": "a", "resourceClaimName": "b"}]}},
    "graphs without a GPU": {"worker": {"gpus": 0, "cudaGraphs": True}},
    "CPU role of an algorithm without roles": {"worker": {"cpuRoles": ["actor"]}},
    "CPU role of another algorithm": {
        "learners": 2,
        "algorithm": "IMPALA",
        "worker": {"cpuRoles": ["actor", "server"]},
    },
    "volume without a source": {"worker": {"podTemplate": {"spec": {"volumes": [{"name": "a"}]}}}},
    "volume with two sources": {
        "worker": {"podTemplate": {"spec": {"volumes": [{"name": "a", "emptyDir": {}, "secret": {"secretName": "a"}}]}}}
    },
    "reserved volume": {"worker": {"podTemplate": {"spec": {"volumes": [{"name": "gala-plan", "emptyDir": {}}]}}}},
    "reserved label": {"worker": {"podTemplate": {"metadata": {"labels": {"gala.dev/run": "a"}}}}},
    "reserved annotation": {"worker": {"podTemplate": {"metadata": {"annotations": {"gala.dev/run": "a"}}}}},
    "reserved label of a claim": claim_with(labels={"gala.dev/run": "a"}),
    "reserved annotation of a claim": claim_with(annotations={"gala.dev/run": "a"}),
    "unconfined by annotation": {
        "worker": {
            "podTemplate": {
                "metadata": {"annotations": {"container.apparmor.security.beta.kubernetes.io/learner": "unconfined"}}
            }
        }
    },
    "mount of a volume that is not there": {
        "worker": {"podTemplate": {"spec": {"volumeMounts": [{"name": "a", "mountPath": "/a"}]}}}
    },
    "mount over the plan": {
        "worker": {
            "podTemplate": {
                "spec": {
                    "volumes": [{"name": "a", "emptyDir": {}}],
                    "volumeMounts": [{"name": "a", "mountPath": "/etc/gala/plan.json"}],
                }
            }
        }
    },
    "selector without values": {
        "worker": {
            "podTemplate": {
                "spec": {
                    "topologySpreadConstraints": [
                        {
                            "topologyKey": "kubernetes.io/hostname",
                            "labelSelector": {"matchExpressions": [{"key": "a", "operator": "In"}]},
                        }
                    ]
                }
            }
        }
    },
    "ephemeral run with a size": {"checkpoint": {"volume": {"ephemeral": True, "size": "1Gi"}}},
    "bundle in two places": {"code": {"bundle": {"sha256": "0" * 64, "secretName": "a", "configMapName": "a"}}},
    "checkpoint volume with size and claim": {"checkpoint": {"volume": {"size": "1Gi", "claimName": "a"}}},
    "storage class of an existing claim": {"checkpoint": {"volume": {"claimName": "a", "storageClassName": "b"}}},
    "more learners needed than asked for": {"learners": 2, "runPolicy": {"minLearners": 3}},
    "access mode of an existing claim": {"checkpoint": {"volume": {"claimName": "a", "accessMode": "ReadWriteMany"}}},
}


def with_spec(more: dict[str, Any]) -> dict[str, Any]:
    return {**MINIMAL, "spec": MINIMAL["spec"] | more}


@pytest.mark.parametrize("broken", CASES.values(), ids=CASES.keys())
def test_a_broken_rule_is_one_problem_in_the_same_words_on_both_sides(
    namespace: ApiNamespace, broken: dict[str, Any]
) -> None:
    (server,), (python,) = both(namespace, with_spec(broken))
    (sentence,) = {rule["message"] for rule in rules(SCHEMA) if server.endswith(f": {rule['message']}")}
    message, _, remedy = sentence.partition("; ")
    assert message in python
    assert python.endswith(remedy)


def rules(schema: dict[str, Any]) -> Iterator[dict[str, str]]:
    yield from schema.get("x-kubernetes-validations", [])
    for inner in [*schema.get("properties", {}).values(), schema.get("items"), schema.get("additionalProperties")]:
        if inner is not None:
            yield from rules(inner)


def test_every_rule_of_the_crd_has_a_case_that_breaks_it(namespace: ApiNamespace) -> None:
    seen = [error for case in CASES.values() for error in errors(namespace.create(with_spec(case), dry_run=True))]
    expected = {
        rule["message"] for rule in (*rules(SPEC), *admission_rules.build_rules()) if "oldSelf" not in rule["rule"]
    }
    assert [message for message in expected if not any(error.endswith(message) for error in seen)] == []


@pytest.mark.parametrize("broken", NEVER_STARTS.values(), ids=NEVER_STARTS.keys())
def test_an_update_cannot_introduce_a_setting_that_never_starts(
    namespace: ApiNamespace, broken: dict[str, Any]
) -> None:
    name = namespace.create({**MINIMAL, "metadata": {"generateName": "run-"}}).checked()["metadata"]["name"]
    namespace.patch("galaruns", f"{name}/status", {"status": {"state": "Running"}}).checked()
    (error,) = errors(namespace.patch("galaruns", name, {"spec": broken}))
    assert any(message in error for message in IN_THE_CRD)


@pytest.mark.timeout(400)
def test_a_stored_run_that_breaks_an_admission_rule_stays_writable(start_api_server: Any) -> None:
    # A separate server, because the CRD changes. The oldest one, because it has no validation ratcheting.
    lenient = crd.definition()
    del lenient["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["x-kubernetes-validations"]
    with start_api_server(OLDEST_KUBERNETES) as server:
        server.request("POST", CRDS, lenient).checked()
        server.wait_for_galaruns()
        namespace = server.create_namespace()
        documents = [{**with_spec(broken), "metadata": {"generateName": "old-"}} for broken in NEVER_STARTS.values()]
        stored = [namespace.create(document).checked()["metadata"]["name"] for document in documents]
        server.apply_crd()
        wait_until("the rules apply", lambda: not namespace.create(documents[0], dry_run=True).ok)
        for name in stored:
            namespace.patch("galaruns", f"{name}/status", {"status": {"state": "Running"}}).checked()
            namespace.patch("galaruns", name, {"spec": {"runPolicy": {"suspend": True}}}).checked()
            assert spec.parse(namespace.get("galaruns", name)).spec.run_policy.suspend


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"algorithm": "A2C"}, id="algorithm"),
        pytest.param({"environment": {"id": "ALE/Breakout-v5"}}, id="environment"),
        pytest.param({"environment": {"id": "ALE/Pong-v5", "simulators": 8}}, id="simulators"),
        pytest.param({"environment": {"id": "ALE/Pong-v5", "kwargs": {"a": 1}}}, id="kwargs"),
        pytest.param({"policy": {"recurrent": True}}, id="policy"),
        pytest.param({"topology": {"type": "Complete"}}, id="topology type"),
        pytest.param({"gossip": {"precision": "bfloat16"}}, id="precision on the wire"),
        pytest.param({"gossip": {"mixing": "push-sum"}}, id="mixing"),
        pytest.param({"gossip": {"tls": {"secretName": "gala-tls"}}}, id="TLS"),
        pytest.param({"gossip": {"tls": {"enabled": False}}}, id="no TLS"),
        pytest.param({"seed": 2}, id="seed"),
    ],
)
def test_an_api_server_refuses_to_change_an_immutable_field(namespace: ApiNamespace, change: dict[str, Any]) -> None:
    assert namespace.create(with_spec(change), dry_run=True).ok
    (problem,) = update(namespace, MINIMAL, with_spec(change))
    assert "is immutable" in problem
    assert len(spec.changed_immutable_fields(spec.parse(MINIMAL), spec.parse(with_spec(change)))) == 1


@pytest.mark.parametrize(
    ("path", "one", "other"),
    [
        ("worker.learnersPerPod", {}, {"worker": {"learnersPerPod": 2}}),
        ("worker.learnersPerPod", {"worker": {"learnersPerPod": 1}}, {"worker": {"learnersPerPod": 2}}),
        ("storage.uri", {}, {"storage": {"uri": "s3://a"}}),
        ("storage.uri", {"storage": {"uri": "s3://b"}}, {"storage": {"uri": "s3://a"}}),
    ],
)
def test_the_placement_of_a_run_cannot_be_added_removed_or_changed(
    namespace: ApiNamespace, path: str, one: dict[str, Any], other: dict[str, Any]
) -> None:
    for old, new in ((with_spec(one), with_spec(other)), (with_spec(other), with_spec(one))):
        assert ["is immutable" in problem for problem in update(namespace, old, new)] == [True]
        assert spec.changed_immutable_fields(spec.parse(old), spec.parse(new)) == [f"spec.{path}"]
    assert path not in spec.immutable_fields(), "a run folder resumes with another value"


@pytest.mark.parametrize(("fields", "chosen"), CHOSEN_ALGORITHMS)
def test_an_api_server_knows_which_algorithm_a_task_gets(namespace, fields, chosen):
    unnamed = with_spec(fields)
    assert "algorithm" not in namespace.create(unnamed, dry_run=True).checked()["spec"]
    for name in ("GALA-A2C", "GALA-PPO", "GALA-SAC", "GALA-MB", "GALA", "PPO"):
        assert (update(namespace, unnamed, with_spec(fields | {"algorithm": name})) == []) == (name == chosen)
    only_ppo = {"hyperparameters": fields.get("hyperparameters", {}) | {"targetKl": 0.01}}
    assert [not problems for problems in both(namespace, with_spec(fields | only_ppo))] == [chosen == "GALA-PPO"] * 2


@pytest.mark.parametrize(("algorithm", "is_refused"), [({}, True), ({"algorithm": "GALA-SAC"}, False)])
def test_an_api_server_knows_the_default_steps_of_the_algorithm(namespace, algorithm, is_refused):
    document = with_spec(CORRECTION | algorithm | {"evaluation": {"everySteps": 10_000, "patience": 2}})
    assert [bool(problems) for problems in both(namespace, document)] == [is_refused] * 2


def test_a_field_that_would_choose_another_algorithm_cannot_be_added(namespace):
    pole = {"environment": {"id": "Pendulum-v1"}}
    (problem,) = update(namespace, with_spec(pole), with_spec(pole | {"hyperparameters": {"hindsight": True}}))
    assert "is immutable" in problem


def test_a_stored_run_can_be_scaled_and_given_other_credentials(namespace: ApiNamespace) -> None:
    old = with_spec({"storage": {"uri": "s3://a"}, "worker": {"learnersPerPod": 4}})
    new = with_spec({"storage": {"uri": "s3://a", "secretName": "b"}, "worker": {"learnersPerPod": 4}, "learners": 10})
    assert update(namespace, old, new) == spec.changed_immutable_fields(spec.parse(old), spec.parse(new)) == []


@pytest.mark.parametrize(("algorithm", "role"), [("IMPALA", "actor"), ("A3C", "server")])
def test_an_algorithms_own_role_may_run_on_the_cpu(namespace: ApiNamespace, algorithm: str, role: str) -> None:
    assert both(namespace, with_spec({"algorithm": algorithm, "learners": 2, "worker": {"cpuRoles": [role]}})) == (
        [],
        [],
    )


@pytest.mark.parametrize("volume", [{}, {"storageClassName": "fast"}, {"ephemeral": True}])
def test_a_checkpoint_volume_needs_no_size(namespace: ApiNamespace, volume: dict[str, Any]) -> None:
    assert both(namespace, with_spec({"checkpoint": {"volume": volume}})) == ([], [])


KWARGS = {"a": 1, "none": None, "text": "", "number": 0.5, "list": [1, None, {"b": [True]}], "map": {"c": {"d": None}}}


@pytest.mark.parametrize("section", ["environment", "trainer", "policy"])
def test_kwargs_hold_any_json_and_no_key_can_be_renamed(namespace: ApiNamespace, section: str) -> None:
    def document(kwargs: dict[str, Any], **more: Any) -> dict[str, Any]:
        fields = {"algorithm": "GALA", "environment": {"id": "a"}, "trainer": {"id": "a:B"}, "policy": {}}
        return with_spec(fields | {section: fields[section] | {"kwargs": kwargs}} | more)

    old = document(KWARGS)
    assert namespace.create(old, dry_run=True).checked()["spec"][section]["kwargs"] == KWARGS
    applied = namespace.kubectl("apply", "--server-side", "--dry-run=server", "-ojson", "-f-", stdin=json.dumps(old))
    assert json.loads(applied.stdout)["spec"][section]["kwargs"] == KWARGS
    same = document(KWARGS | {"a": 1.0}, learners=3)
    assert update(namespace, old, same) == spec.changed_immutable_fields(spec.parse(old), spec.parse(same)) == []
    renamed = [{("other" if key == name else key): value for key, value in KWARGS.items()} for name in ("a", "none")]
    for kwargs in (*renamed, KWARGS | {"a": True}, KWARGS | {"map": {"e": {"d": None}}}):
        (problem,) = update(namespace, old, document(kwargs))
        assert "is immutable" in problem
        assert spec.changed_immutable_fields(spec.parse(old), spec.parse(document(kwargs))) == [f"spec.{section}"]


def test_an_environment_can_be_neither_added_nor_removed(namespace: ApiNamespace) -> None:
    custom = {"algorithm": "GALA", "trainer": {"id": "mine:Own"}}
    with_one, without = with_spec(custom), with_spec(custom | {"environment": None})
    for old, new in ((with_one, without), (without, with_one)):
        assert ["immutable" in problem for problem in update(namespace, old, new)] == [True]


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"learners": 8}, id="learners"),
        pytest.param({"totalSteps": 50_000_000}, id="totalSteps"),
        pytest.param({"learners": 4, "topology": {"peers": 2}}, id="peers"),
        pytest.param({"runPolicy": {"suspend": True}}, id="suspend"),
        pytest.param({"learners": 4, "runPolicy": {"minLearners": 2}}, id="minLearners"),
        pytest.param({"evaluation": {"minReturn": 18.5, "stopAtReturn": -3}}, id="minReturn"),
        pytest.param({"hyperparameters": {"rewardRange": {"min": -5, "max": 1.5}}}, id="rewardRange"),
        pytest.param({"worker": {"resources": {"limits": {"cpu": 4}}}}, id="resources"),
        pytest.param({"worker": {"learnersPerPod": 1}}, id="one learner per pod written out"),
        pytest.param({"seed": 1, "policy": {}, "algorithm": "GALA-A2C"}, id="defaults written out"),
    ],
)
def test_an_api_server_lets_the_other_fields_change(namespace: ApiNamespace, change: dict[str, Any]) -> None:
    assert update(namespace, MINIMAL, with_spec(change)) == []
    assert spec.changed_immutable_fields(spec.parse(MINIMAL), spec.parse(with_spec(change))) == []


@pytest.mark.parametrize("change", [{"hyperparameters": {"learningRate": 0.1}}, {"precision": "float32"}], ids=str)
def test_fields_that_all_workers_share_change_only_in_a_suspended_run(
    namespace: ApiNamespace, change: dict[str, Any]
) -> None:
    a2c, suspended = {"algorithm": "A2C"}, {"runPolicy": {"suspend": True}}
    (problem,) = update(namespace, with_spec(a2c), with_spec(a2c | change))
    assert "runPolicy.suspend" in problem
    assert update(namespace, with_spec(a2c | suspended), with_spec(a2c | suspended | change)) == []
    assert update(namespace, with_spec(a2c | suspended), with_spec(a2c | change)) == []
    assert update(namespace, MINIMAL, with_spec(change)) == [], "learners that gossip may differ"
    changed = spec.changed_common_fields(spec.parse(with_spec(a2c)), spec.parse(with_spec(a2c | change)))
    assert changed == [f"spec.{field}" for field in change]
    assert spec.changed_common_fields(spec.parse(MINIMAL), spec.parse(with_spec(change))) == []


def test_zero_means_never_and_survives_client_side_apply(namespace: ApiNamespace) -> None:
    def never(spelling: int | None) -> dict[str, Any]:
        return with_spec({"evaluation": {"everySteps": spelling}, "checkpoint": {"everySeconds": spelling}})

    applied = namespace.kubectl("apply", "--dry-run=server", "-ojson", "-f-", stdin=json.dumps(never(0)))
    for stored in (json.loads(applied.stdout), namespace.create(never(None), dry_run=True).checked()):
        document = spec.parse(stored).document()["spec"]
        assert (document["evaluation"]["everySteps"], document["checkpoint"]["everySeconds"]) == (None, None)


def test_the_api_server_and_python_fill_in_the_same_defaults(namespace: ApiNamespace) -> None:
    served = namespace.create(MINIMAL, dry_run=True).checked()
    document = spec.parse(MINIMAL).document()["spec"]
    for name in document["hyperparameters"].keys() - served["spec"]["hyperparameters"].keys():
        assert SPEC["properties"]["hyperparameters"]["properties"][name].get("default") is None  # by the algorithm
        del document["hyperparameters"][name]
    # These depend on the task.
    del document["algorithm"], document["environment"]["simulators"], document["policy"]["normalizeImages"]
    del document["totalSteps"]
    assert document == served["spec"]
    assert spec.parse(served).spec == spec.parse(MINIMAL).spec


def test_wrappers_are_immutable_and_evaluation_kwargs_are_not(namespace: ApiNamespace) -> None:
    def document(of_wrapper: dict[str, Any], of_evaluation: dict[str, Any]) -> dict[str, Any]:
        environment = {"id": "a:B", "wrappers": [{"id": "a:C", "kwargs": of_wrapper}], "infoKeys": ["fuel"]}
        return with_spec({"environment": environment, "evaluation": {"kwargs": of_evaluation}})

    old = document(KWARGS, KWARGS)
    stored = namespace.create(old, dry_run=True).checked()["spec"]
    assert stored["environment"]["wrappers"][0]["kwargs"] == stored["evaluation"]["kwargs"] == KWARGS
    assert update(namespace, old, document(KWARGS, {"a": 2})) == []
    renamed = {("other" if key == "a" else key): value for key, value in KWARGS.items()}
    (problem,) = update(namespace, old, document(renamed, KWARGS))
    assert "is immutable" in problem
