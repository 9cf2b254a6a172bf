"""The operator's settings, as the chart hands them over."""

from dataclasses import fields

import pytest

from gala.errors import UsageError
from gala.spec.pod.worker import WorkerSettings
from gala_operator.settings import OperatorSettings


def test_without_variables_the_defaults_hold() -> None:
    assert OperatorSettings.from_environment({"PATH": "/bin", "GALA_RANK": "0"}) == OperatorSettings()


def test_promised_defaults() -> None:
    settings = OperatorSettings()
    assert settings.workers == 16
    assert settings.resync_seconds == 300
    assert settings.status_seconds == 10
    assert not settings.leader_election
    assert settings.namespaces == ()


def test_every_setting_is_read() -> None:
    environment = {
        "GALA_OPERATOR_NAMESPACES": " a, b-2 ,a",
        "GALA_OPERATOR_NAMESPACE": "gala-system",
        "GALA_OPERATOR_IDENTITY": "gala-operator-abc",
        "GALA_OPERATOR_WORKER_IMAGE": "registry/worker@sha256:00",
        "GALA_OPERATOR_WORKERS": "3",
        "GALA_OPERATOR_RESYNC_SECONDS": "60",
        "GALA_OPERATOR_POLL_SECONDS": "0.5",
        "GALA_OPERATOR_STATUS_SECONDS": "1.5",
        "GALA_OPERATOR_RESTART_SECONDS": "1",
        "GALA_OPERATOR_RESTART_SECONDS_MAX": "2",
        "GALA_OPERATOR_HTTP_PORT": "9090",
        "GALA_OPERATOR_LEADER_ELECTION": "True",
        "GALA_OPERATOR_LEASE_SECONDS": "20",
        "GALA_OPERATOR_MONITORING_NAMESPACE": "monitoring",
        "GALA_OPERATOR_API_CONCURRENCY": "8",
        "GALA_OPERATOR_LOG_FORMAT": "text",
        "GALA_OPERATOR_DEFAULT_STORAGE_URI": "gs://runs/gala/",
        "GALA_OPERATOR_DEFAULT_STORAGE_SECRET": "storage",
        "GALA_OPERATOR_DEFAULT_STORAGE_CLASS": "fast",
        "GALA_OPERATOR_MUTUAL_TLS": "false",
        "GALA_OPERATOR_VOLCANO_SCHEDULER": "volcano",
        "GALA_OPERATOR_COSCHEDULING_SCHEDULER": "default-scheduler",
        "GALA_OPERATOR_DEFAULT_RESOURCES": "false",
        "GALA_OPERATOR_CPU_PER_LEARNER": "1",
        "GALA_OPERATOR_CPU_PER_GPU_LEARNER": "2",
        "GALA_OPERATOR_CPU_PER_SIMULATOR": "50m",
        "GALA_OPERATOR_MAX_CPU_PER_LEARNER": "3",
        "GALA_OPERATOR_MEMORY_PER_LEARNER": "1Gi",
        "GALA_OPERATOR_MEMORY_PER_GPU_LEARNER": "4Gi",
        "GALA_OPERATOR_MEMORY_PER_SIMULATOR": "0",
        "GALA_OPERATOR_RUN_DEFAULTS": '{"priorityClassName": "low"}',
    }
    assert len(environment) == len(fields(OperatorSettings))
    assert OperatorSettings.from_environment(environment) == OperatorSettings(
        run_defaults=WorkerSettings(priority_class_name="low", pod_template={}),
        namespaces=("a", "b-2"),
        namespace="gala-system",
        identity="gala-operator-abc",
        worker_image="registry/worker@sha256:00",
        workers=3,
        resync_seconds=60.0,
        poll_seconds=0.5,
        status_seconds=1.5,
        restart_seconds=1.0,
        restart_seconds_max=2.0,
        http_port=9090,
        leader_election=True,
        lease_seconds=20.0,
        monitoring_namespace="monitoring",
        api_concurrency=8,
        log_format="text",
        default_storage_uri="gs://runs/gala",
        default_storage_secret="storage",
        default_storage_class="fast",
        mutual_tls=False,
        volcano_scheduler="volcano",
        coscheduling_scheduler="default-scheduler",
        default_resources=False,
        cpu_per_learner="1",
        cpu_per_gpu_learner="2",
        cpu_per_simulator="50m",
        max_cpu_per_learner="3",
        memory_per_learner="1Gi",
        memory_per_gpu_learner="4Gi",
        memory_per_simulator="0",
    )


@pytest.mark.parametrize(("volcano", "coscheduling"), [("Volcano!", ""), ("same", "same")])
def test_a_scheduler_needs_a_valid_name_of_its_own(volcano: str, coscheduling: str) -> None:
    environment = {"GALA_OPERATOR_VOLCANO_SCHEDULER": volcano, "GALA_OPERATOR_COSCHEDULING_SCHEDULER": coscheduling}
    with pytest.raises(UsageError, match=f"GALA_OPERATOR_VOLCANO_SCHEDULER.*{volcano}"):
        OperatorSettings.from_environment(environment)


def test_an_empty_variable_counts_as_not_set() -> None:
    environment = {"GALA_OPERATOR_WORKERS": "", "GALA_OPERATOR_MONITORING_NAMESPACE": " "}
    assert OperatorSettings.from_environment(environment) == OperatorSettings()


@pytest.mark.parametrize(
    ("name", "value", "bound"),
    [
        ("WORKERS", "0", "must be greater than or equal to 1"),
        ("WORKERS", "many", "must be a valid integer"),
        ("WORKERS", "1e2", "must be a valid integer"),
        ("RESYNC_SECONDS", "0", "must be greater than or equal to 1"),
        ("RESYNC_SECONDS", "nan", "must be less than or equal to 86400"),
        ("RESYNC_SECONDS", "inf", "must be less than or equal to 86400"),
        ("RESYNC_SECONDS", "5m", "must be a valid number"),
        ("LEADER_ELECTION", "maybe", "must be a valid boolean"),
        ("NAMESPACES", "a,B", "must consist of lower-case letters"),
        ("LOG_FORMAT", "yaml", "must be 'json' or 'text'"),
        ("HTTP_PORT", "70000", "must be less than or equal to 65535"),
        ("CPU_PER_LEARNER", "-1", "quantity"),
        ("MEMORY_PER_LEARNER", "1GB", "quantity"),
        ("DEFAULT_STORAGE_SECRET", "My Secret", "must be a name of lower-case letters"),
    ],
)
def test_a_value_that_cannot_be_used_is_named_with_its_variable_and_its_bound(
    name: str, value: str, bound: str
) -> None:
    with pytest.raises(UsageError) as caught:
        OperatorSettings.from_environment({f"GALA_OPERATOR_{name}": value})
    assert f"GALA_OPERATOR_{name}" in str(caught.value)
    assert bound in str(caught.value)
    assert repr(value) in str(caught.value)


@pytest.mark.parametrize("uri", ["s3://key:hidden@runs", "az://runs/a?sig=hidden", "file:///hidden", "hidden"])
def test_a_default_storage_that_is_no_bucket_is_refused_without_being_quoted(uri: str) -> None:
    with pytest.raises(UsageError, match="DEFAULT_STORAGE_URI: must be s3://") as caught:
        OperatorSettings.from_environment({"GALA_OPERATOR_DEFAULT_STORAGE_URI": uri})
    assert "hidden" not in str(caught.value)


def test_all_problems_are_reported_at_once() -> None:
    with pytest.raises(UsageError) as caught:
        OperatorSettings.from_environment(
            {"GALA_OPERATOR_WORKERS": "-1", "GALA_OPERATOR_LOG_FORMAT": "xml", "GALA_OPERATOR_WORKER": "8"}
        )
    assert len(str(caught.value).splitlines()) == 3
    assert "GALA_OPERATOR_WORKER is not a setting" in str(caught.value)


def test_back_offs_must_be_in_order() -> None:
    with pytest.raises(UsageError, match="RESTART_SECONDS_MAX: must be at least"):
        OperatorSettings.from_environment({"GALA_OPERATOR_RESTART_SECONDS": "500"})
