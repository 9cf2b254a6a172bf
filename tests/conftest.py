"""Set-up shared by all tests, and the fixtures for real API servers and a real S3 server (see support/cluster)."""

import contextlib
import fcntl
import functools
import gc
import os
import signal
import sys
import urllib.request
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

# Failed asserts in support modules then show their values, as those in test files do. Debian's Python has already
# imported a sitecustomize of its own, and the plugin suite_parts has imported long_tests.
pytest.register_assert_rewrite(
    *{file.stem for file in Path(__file__).parent.glob("support/**/*.py")} - {"sitecustomize", "long_tests"}
)

import conda_forge  # noqa: E402 -- only modules imported after the registration are rewritten
import s3_server  # noqa: E402
import tracker_servers  # noqa: E402
from bare_api_server import run_api_server  # noqa: E402
from fork_server import ForkServer  # noqa: E402

# One compute thread, here and in every process that a test starts: on a busy machine, threads that synchronise at every
# layer take many times as long.
os.environ["OMP_NUM_THREADS"] = "1"

# No test may reach a cloud: not with the developer's credentials, and not through a metadata address.
for name in [name for name in os.environ if name.startswith(("AWS_", "GOOGLE_", "AZURE_"))]:
    del os.environ[name]
os.environ |= s3_server.NO_METADATA | {"AWS_ENDPOINT_URL": "http://127.0.0.1:1"}
os.environ |= dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"), "/nonexistent")
# Nor may a library report its use, as ONNX Runtime does by default.
os.environ |= {"ORT_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
# The hub's HTTP client fails at once with a timeout above 24 days, and a learner would then wait for its tokeniser.
os.environ["HF_HUB_ETAG_TIMEOUT"] = str(min(int(os.environ.get("HF_HUB_ETAG_TIMEOUT", "10")), 10**6))
# The trackers' clients get none of the developer's accounts, report nothing, and fetch nothing from their makers or
# from a metadata address.
for name in [name for name in os.environ if name.startswith(("MLFLOW_", "_MLFLOW_", "DATABRICKS_", "WANDB_"))]:
    del os.environ[name]
os.environ |= tracker_servers.NO_TELEMETRY

# Hide the system calls that conda's Python builds lack, so that nothing comes to depend on them.
for module, prefixes in ((os, ("memfd_", "MFD_", "pidfd_")), (fcntl, ("F_SEAL_", "F_ADD_SEALS", "F_GET_SEALS"))):
    for name in [name for name in dir(module) if name.startswith(prefixes)]:
        delattr(module, name)

# No time limits: machines are shared, and pytest-timeout catches hangs. Derandomised, so that the same commit
# always gives the same result.
settings.register_profile("gala", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
settings.load_profile("gala")
# Hypothesis also draws constants from the project's modules that are imported so far, which depends on the tests that
# an xdist worker happened to run before. It has no setting for this.
providers.is_local_module_file = lambda path: False

NOT_TESTED = "NOT TESTED ON REAL KUBERNETES"
MAX_OPEN_FILES = 256
"""Far more than a test process keeps open between files, and far fewer than the usual limit of 1,024."""


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the imported modules and the collected tests out of garbage collections, which would all scan them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(20_000)  # many tests import a large library, whose objects would be scanned again and again
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before -m selects by marker
def pytest_collection_modifyitems(items):
    for item in items:
        if "conda" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.conda)
        if item.get_closest_marker("conda"):
            # Time only the test function: its fixtures may have to install Kubernetes and start it.
            timeout = item.get_closest_marker("timeout")
            item.add_marker(pytest.mark.timeout(*(timeout.args if timeout else ()), func_only=True), append=False)
    # Files that start real processes go first, so that no xdist worker is left with minutes of them at the end.
    first = {item.path for item in items if item.get_closest_marker("processes")}
    items.sort(key=lambda item: item.path not in first)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Report skipped Kubernetes tests in one loud line, or as failures with GALA_REQUIRE_KUBERNETES=1."""
    report = yield
    needs_kubernetes = item.get_closest_marker("conda") or item.get_closest_marker("cluster")
    if needs_kubernetes and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if os.environ.get("GALA_REQUIRE_KUBERNETES") == "1":
            report.outcome, report.longrepr = "failed", f"skipped, but GALA_REQUIRE_KUBERNETES=1: {reason}"
        else:
            report.longrepr = (__file__, 1, f"{NOT_TESTED}: {reason}")  # the summary has one line per location
    return report


@pytest.fixture(scope="session", autouse=True)
def fork_server():
    """Start GALA's programs as forks of a process that has imported torch, unless GALA_FRESH_INTERPRETERS is 1.

    `gala run`'s own fork server would gain nothing then, and its forks could not use this one for their subprocesses.
    """
    os.environ.setdefault("GALA_FORK_SERVER", "0")
    with ForkServer().installed() as server:
        if os.environ.get("GALA_FRESH_INTERPRETERS") == "1":
            server.is_enabled = False
        yield server


@pytest.fixture(autouse=True)
def apply_fresh_interpreters_marker(request, fork_server):
    was_enabled = fork_server.is_enabled
    is_fresh = request.node.get_closest_marker("fresh_interpreters") is not None
    fork_server.is_enabled &= not is_fresh
    with mock.patch.dict(os.environ, GALA_FORK_SERVER="1") if is_fresh else contextlib.nullcontext():  # as for a user
        yield
    fork_server.is_enabled = was_enabled


@pytest.fixture(scope="module", autouse=True)
def forbid_descriptor_leaks():
    """Fail a file whose tests take this process beyond `MAX_OPEN_FILES` and leave it there."""

    def count():
        return len(list(Path("/dev/fd").iterdir()))

    allowed = max(count(), MAX_OPEN_FILES)
    yield
    if count() > allowed:
        gc.collect()
    assert count() <= allowed, "file descriptors have leaked, in this file or in earlier ones"


@pytest.fixture(autouse=True, scope="module")
def forget_jax():
    """Minari's recorder imports JAX. A later learner on a GPU would then start it, after which every fork warns."""
    yield
    sys.modules.pop("jax", None)


@pytest.fixture(autouse=True, scope="module")
def restore_process():
    """Undo what loaded runs and commands leave in this process, since xdist varies the files that share it."""
    path = sys.path.copy()
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
    handlers = {number: signal.getsignal(number) for number in numbers}
    yield
    if activation := sys.modules.get("gala.code.activation"):
        activation._deselect()
    if fork_safety := sys.modules.get("gala_worker.system.user_code.fork_safety"):
        fork_safety._threads.clear()
    sys.path[:] = path
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture(autouse=True)
def forget_workers():
    """Undo what a learner or an evaluator in this process has set for the rest of its life."""
    yield
    if torch := sys.modules.get("torch"):
        torch.set_flush_denormal(False)  # or Hypothesis refuses to draw floats
    if connections := sys.modules.get("gala_worker.environments.creation.connections"):
        connections._servers.clear()
        connections._networked.clear()
    if registry := sys.modules.get("gala_worker.environments.creation.registry"):
        os.environ.pop(registry.ENV_POD_SIMULATORS, None)


@pytest.fixture(autouse=True)
def forget_proxies():
    """`urlopen` keeps the proxies of its first call, which a test may have set to a closed port."""
    urllib.request.install_opener(None)


@pytest.fixture(autouse=True)
def require_conda_marker(request):
    """Fail a test that gets `conda` through `getfixturevalue`, which collection cannot see, and lacks the marker."""
    yield
    assert "conda" not in request.fixturenames or request.node.get_closest_marker("conda"), "add pytest.mark.conda"


@pytest.fixture(scope="session")
def conda():
    """A function that calls an installer of `conda_forge`, and skips the test if there is no conda tool for it."""

    def install(installer, *arguments):
        try:
            return installer(*arguments)
        except conda_forge.NoCondaError as error:
            pytest.skip(str(error))

    return install


@pytest.fixture(scope="session")
def start_api_server(conda, tmp_path_factory):
    """A function that starts another, empty API server of a version. Use its result in a `with` statement."""

    def start(version):
        conda(conda_forge.install_etcd)
        conda(conda_forge.install_kubernetes, version)
        conda(conda_forge.install_clients)
        return run_api_server(version, tmp_path_factory.mktemp(f"kubernetes-{version}-"))

    return start


@pytest.fixture(scope="session")
def shared_api_server(start_api_server):
    """A function that returns the session's API server of a version, with the CRD applied; started on first use."""
    with contextlib.ExitStack() as servers:

        @functools.cache
        def get(version):
            server = servers.enter_context(start_api_server(version))
            server.apply_crd()
            return server

        yield get


@pytest.fixture(scope="session")
def api_server(shared_api_server):
    """The newest supported API server."""
    return shared_api_server(conda_forge.NEWEST_KUBERNETES)


@pytest.fixture(scope="session", params=[conda_forge.OLDEST_KUBERNETES, conda_forge.NEWEST_KUBERNETES])
def each_api_server(request, shared_api_server):
    """The oldest and the newest supported API server in turn, for tests of what the CRD accepts."""
    return shared_api_server(request.param)


@pytest.fixture
def api_namespace(api_server):
    """A fresh namespace."""
    return api_server.create_namespace()


@pytest.fixture(scope="session")
def kubectl(conda):
    """The path of kubectl."""
    return conda(conda_forge.install_clients) / "kubectl"


@pytest.fixture(scope="session")
def helm(conda):
    """The path of helm 4."""
    return conda(conda_forge.install_helm, conda_forge.HELM_4)


@pytest.fixture(scope="session", params=[conda_forge.HELM_3, conda_forge.HELM_4], ids=["helm3", "helm4"])
def each_helm(request, conda):
    """The paths of helm 3 and helm 4 in turn."""
    return conda(conda_forge.install_helm, request.param)


@pytest.fixture(scope="session")
def shared_s3_server(conda, tmp_path_factory):
    server = s3_server.S3Server(conda(conda_forge.install_seaweedfs), tmp_path_factory.mktemp("s3-"))
    yield server
    server.stop()


@pytest.fixture
def s3(shared_s3_server, monkeypatch):
    """The running S3 server, with its variables in the environment and an empty prefix as its `uri`."""
    shared_s3_server.start()
    shared_s3_server.choose_prefix()
    monkeypatch.setattr("gala.storage.backend.pacing.INTERVAL_SECONDS", 0.0)  # this server has no such limit
    for name, value in shared_s3_server.environment.items():
        monkeypatch.setenv(name, value)
    return shared_s3_server


@pytest.fixture(autouse=True)
def _undeclared_autoreset_mode() -> None:
    """ale-py writes its autoreset mode into the metadata that all subclasses of `VectorEnv` inherit."""
    if (module := sys.modules.get("gymnasium.vector")) is not None:
        module.VectorEnv.metadata.pop("autoreset_mode", None)


# A fork must not collect its parent's garbage: an earlier test's gRPC server would wait for threads that are gone.
os.register_at_fork(after_in_child=gc.freeze)
