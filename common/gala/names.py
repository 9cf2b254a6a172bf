"""Names that several of GALA's programs must agree on, each with its range of values.

Labels, environment variables, ports, names of child objects and paths in the run directory are defined only here. The
operator, the launchers, the workers and the report import them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

GROUP: Final = "gala.dev"
"""The API group of the GalaRun resource."""
VERSION: Final = "v1alpha1"
KIND: Final = "GalaRun"
PLURAL: Final = "galaruns"
API_VERSION: Final = f"{GROUP}/{VERSION}"
"""The `apiVersion` of GALA's documents."""

# Limits.

MAX_RUN_NAME: Final = 50
"""Maximum length of a run's name. With a child's suffix (`-1023`) it stays within the 63 characters of a DNS label."""
MAX_LEARNERS: Final = 1024
"""Ranks are 0 to 1023."""
MAX_LEARNERS_PER_POD: Final = 32
MAX_SIMULATORS: Final = 65_536
"""Simulators of one learner."""
MAX_ROLLOUT_LENGTH: Final = 16_384
"""Steps of one simulator per update."""
HEALTHY_SECONDS: Final = 600
"""A learner's failure count is reset after it has run this long, so that a run of weeks survives a crash a day."""
COUNT_LIMIT: Final = 1 << 62
"""Exclusive upper bound of steps, updates and versions. They fit into a message, with headroom for sums."""
MAX_SEED: Final = 2**31 - 1
"""Seeds begin at 0. The Atari emulator accepts no larger ones."""

# Labels and annotations of the children in a cluster.

LABEL_RUN: Final = f"{GROUP}/run"
"""The run's name: 1 to 50 characters of a DNS label."""
LABEL_RUN_UID: Final = f"{GROUP}/run-uid"
"""The uid that the run started with, which distinguishes its children from those of a deleted run of the same name."""
LABEL_CODE: Final = f"{GROUP}/code-of"
LABEL_RESULTS: Final = f"{GROUP}/results-of"
"""The run's name, on the Secrets of its code and results. With `LABEL_RUN` the operator would watch them."""
LABEL_RANK: Final = f"{GROUP}/rank"
"""0 to learners - 1, decimal, without leading zeros."""
LABEL_ROLE: Final = f"{GROUP}/role"
"""`actor-learner`, `server`, `learner` or `actor`, as in the plan; `results` for the results pod."""
LABEL_EXPERIMENT: Final = f"{GROUP}/experiment"
"""On a GalaRun created by `gala experiment`: the name of the experiment's folder, a DNS label."""
EXPERIMENT_FACTOR_PREFIX: Final = f"experiment.{GROUP}"
"""`experiment.gala.dev/<factor>`: the run's level of a factor, in lower-case letters, digits and dashes."""

KUEUE_QUEUE_LABEL: Final = "kueue.x-k8s.io/queue-name"
KUEUE_PRIORITY_CLASS_LABEL: Final = "kueue.x-k8s.io/priority-class"
KUEUE_GATE: Final = "kueue.x-k8s.io/admission"
KUEUE_FINALIZER: Final = "kueue.x-k8s.io/managed"
INHERITED_LABELS: Final = (KUEUE_QUEUE_LABEL, KUEUE_PRIORITY_CLASS_LABEL)
"""Labels of a GalaRun that the operator copies to its pods."""
KUEUE_POD_GROUP_PREFIXES: Final = ("kueue.x-k8s.io/pod-group-", "kueue.x-k8s.io/retriable-in-group")
"""Prefixes of the label and annotation keys of a Kueue pod group. They are refused: the operator sets them."""

ANNOTATION_PLAN_EPOCH: Final = f"{GROUP}/plan-epoch"
"""0, 1, 2, ...: grows by one when the set of learners changes."""

ANNOTATION_CONVENTIONS: Final = f"{GROUP}/conventions"
"""On the plan's ConfigMap and on learners' pods: the run's `gala.formats.conventions`. Absent for version 1."""

ANNOTATION_DEFAULTS: Final = f"{GROUP}/defaults"
"""On the plan's ConfigMap: 2. A run without it keeps any `gala.spec.checks.former_defaults` of its algorithm."""

ANNOTATION_PROTECTIONS: Final = f"{GROUP}/protections"
"""On the plan's ConfigMap and on pods: the run's `status.protections`, separated by commas. Absent if it has none."""
ANNOTATION_OPERATOR_DIGEST: Final = f"{GROUP}/operator-digest"
"""On a pod that checks the operator's requests: see `gala.formats.access`. `none` until the first request."""

ANNOTATION_FINAL_STATUS: Final = f"{GROUP}/final-status"
"""On the plan's ConfigMap: the status of a run that has ended, as JSON, since a restore drops a GalaRun's status."""

ANNOTATION_ATTEMPT: Final = f"{GROUP}/attempt"
"""On a pod: 0 for the first pod of its rank, incremented for each replacement of a failed one."""
ANNOTATION_AVOIDED_NODES: Final = f"{GROUP}/avoided-nodes"
"""On a pod: the nodes that it avoids because its rank has just failed there, separated by commas."""
ANNOTATION_OPERATOR_VERSION: Final = f"{GROUP}/operator-version"
"""On a pod: version of the operator that created it. Informational; it never causes a replacement."""
ANNOTATION_MANIFEST_HASH: Final = f"{GROUP}/manifest-hash"
"""On every child except pods: hash of the applied manifest. A child with a different hash is applied again."""
ANNOTATION_PLAN_HASH: Final = f"{GROUP}/plan-hash"
"""On the plan's ConfigMap: hash of the plan without its epoch. A different hash requires a new epoch."""
ANNOTATION_IMMUTABLE_HASH: Final = f"{GROUP}/immutable-hash"
"""On the plan's ConfigMap: hash of the immutable fields."""
ANNOTATION_COMMON_HASH: Final = f"{GROUP}/common-hash"
"""On the plan's ConfigMap: hash of the fields that must be the same for all workers of the run."""

CONTAINER_LEARNER: Final = "learner"
"""GALA's container in a learner's pod. An admission webhook may add sidecars."""
CONTAINER_RESULTS: Final = "results"
"""GALA's container in the results pod."""

ROLE_ACTOR_LEARNER: Final = "actor-learner"
"""Steps its simulators and learns from them. It is the only role in GALA-A2C, GALA-PPO and A2C."""
ROLE_SERVER: Final = "server"
"""Rank 0 of A3C: holds the parameters and applies the gradients that actor-learners push."""
ROLE_LEARNER: Final = "learner"
"""Rank 0 of IMPALA, which learns from the actors' rollouts; also every rank with a custom trainer."""
ROLE_ACTOR: Final = "actor"
"""The other ranks of IMPALA, which act with the learner's latest parameters."""
ROLE_RESULTS: Final = "results"
"""Collects the learners' final models at the run's end, averages and scores them, and serves the result."""

# Environment variables of a worker, both in a pod and in a subprocess.

ENV_RANK: Final = "GALA_RANK"
"""0 to learners - 1."""
ENV_PLAN_FILE: Final = "GALA_PLAN_FILE"
"""Path of plan.json. It is replaced atomically when the plan's epoch changes; workers watch it."""
ENV_OUTPUT_DIR: Final = "GALA_OUTPUT_DIR"
"""Path of the run directory. A worker writes only below `learner-<rank>/` in it."""
ENV_SHARED_MEMORY: Final = "GALA_SHARED_MEMORY"
"""With 0, the learners of `gala run` send their messages through gRPC, as those in different pods do."""
ENV_THREADS: Final = "GALA_THREADS"
"""Number of compute threads, >= 1. Default: the cores available to the worker."""
ENV_USER_THREADS: Final = "GALA_USER_THREADS"
"""Set if OMP_NUM_THREADS is the user's. Without it, a value that equals `ENV_THREADS` is the launcher's default."""
ENV_MEMORY_REQUEST: Final = "GALA_MEMORY_REQUEST"
"""The memory that a learner's pod requests, as a Kubernetes quantity. Only set if the pod has no limit."""
ENV_INCARNATION: Final = "GALA_INCARNATION"
"""An integer that increases with every start of this rank, so that peers recognise a restart. Default: the start
time."""

ENV_COMPLETE_CODE: Final = "GALA_COMPLETE_EXIT_CODE"
"""The exit code of a worker that has no work left. Default: 0. A supervisor asks for another, because a simulator's
library may call exit(0)."""
ENV_GPU_INDEX: Final = "GALA_GPU_INDEX"
"""The index of the worker's GPU among the visible ones. Default: its rank, modulo their number."""
ENV_REORDER_GPUS: Final = "GALA_REORDER_GPUS"
"""With 0, a supervisor leaves its workers' CUDA_VISIBLE_DEVICES as it is."""
ENV_FORK_SERVER: Final = "GALA_FORK_SERVER"
"""With 0, `gala run` starts every process as a new interpreter."""
FORK_SERVER_OPTION: Final = "--fork-server"
"""Makes `python -m gala_worker` the process that it forks them from otherwise."""

ENV_LOST_RANKS: Final = "GALA_LOST_RANKS"
"""For the results pod: ranks that were lost with their nodes, such as `1,4`. It need not wait for them."""

ENV_HOLD: Final = "GALA_HOLD_SECONDS"
"""Seconds without a /status request after which a finished worker stops serving /files and waiting for POST /release,
and exits; >= 0. Default: 0, as on one machine, where the run directory is shared."""

ENV_POD_SIMULATORS: Final = "GALA_POD_SIMULATORS"
"""The training simulators of this pod or host, within which `local_simulator_index` counts. Default: the run's."""
ENV_HOST_RANKS: Final = "GALA_HOST_RANKS"
"""The ranks of this host, such as `2,3`, in a run on several hosts without Kubernetes."""
ENV_JOB_FOLDER: Final = "GALA_JOB_FOLDER"
"""Set by gala.sbatch: where launchers record whether their runs are unfinished; see `gala.hosts.requeue`."""
ENV_JOIN_TOKEN: Final = "GALA_JOIN_TOKEN"
"""The run's token, for `gala join`."""

ENV_TLS_DIR: Final = "GALA_TLS_DIR"
"""Folder with `ca.crt`, `tls.crt` and `tls.key`, which enables mutual TLS for gossip. Default: no encryption."""
ENV_TLS_NAME: Final = "GALA_TLS_NAME"
"""The DNS name in the certificates of all learners; required with ENV_TLS_DIR."""
ENV_TOKEN_FILE: Final = "GALA_TOKEN_FILE"
"""File with the run's token, which the routes that serve files or end a worker require."""
ENV_HTTPS: Final = "GALA_HTTPS"
"""With 1, tokens and files travel only under TLS, with the certificate of ENV_TLS_DIR."""
ENV_OPERATOR_FILE: Final = "GALA_TRUSTED_OPERATOR_FILE"
"""File with the value of ANNOTATION_OPERATOR_DIGEST."""

# Ports in a cluster, where every worker has its own address. The local launcher picks free ones.

PORT_GOSSIP: Final = 7070
"""gRPC: parameter streams from the in-peers, and state transfer to joining learners."""
PORT_HTTP: Final = 7071
"""HTTP: /healthz, /readyz, /metrics and /status (keys in `gala.formats.worker_status`). A finished worker also serves
/files, /finalize, /archive and /release."""
PORTS_PER_LEARNER: Final = 2
"""In a pod with several learners, each has the two ports after those of the previous rank (`gala.placement.pods`)."""
PORT_SUPERVISOR: Final = 7069
"""HTTP, in a pod with several learners: the supervisor's /healthz, /readyz and /status."""

# Paths in a learner's container.

PLAN_MOUNT: Final = "/etc/gala"
"""The plan's ConfigMap: `/etc/gala/plan.json`."""
TLS_MOUNT: Final = "/etc/gala-tls"
"""The Secret of `spec.gossip.tls.secretName`, or else the run's own, if the run uses TLS."""
TOKEN_MOUNT: Final = "/etc/gala-token"
"""The folder of ENV_TOKEN_FILE."""
OPERATOR_MOUNT: Final = "/etc/gala-operator"
"""The folder of ENV_OPERATOR_FILE."""
CODE_MOUNT: Final = "/etc/gala-code"
"""The Secret of `spec.code.bundle`, if it has one: `/etc/gala-code/bundle.tar.gz`."""
BUNDLE_FILE: Final = "bundle.tar.gz"
"""The key in that Secret."""
OUTPUT_MOUNT: Final = "/var/lib/gala"
"""The checkpoint volume, or an emptyDir without one."""

# The run directory: runs/<name>/...

SPEC_FILE: Final = "galarun.yaml"
"""The run's normalised document. A second `gala run` rewrites it, and the running launcher reloads it."""
PLAN_FILE: Final = "plan.json"
PREFERS_SAC_FILE: Final = "prefers-sac"
"""Beside a cluster's plan, while `gala.spec.checks.advice.prefers_sac` holds for a run that has not trained."""
UNSET_FILE: Final = "unset.txt"
"""Next to plan.json in a ConfigMap: the hyperparameters whose default has changed and that the document leaves unset,
one Python name per line. A learner that resumes a stored run gives them the values that this began with."""
CONVENTIONS_FILE: Final = "conventions.json"
"""Next to plan.json; see `gala.formats.conventions`."""
RUN_FILE: Final = "run.json"
"""The launcher's record: uid, state, startTime, wallSeconds."""
ENERGY_FILE: Final = "energy.jsonl"
"""The machine's energy use during the run; written only if it can be measured."""
HOSTS_DIRECTORY: Final = ".hosts"
"""The certificate and the token of `gala run`. Being hidden, it is in no storage or archive."""
SLURM_PREFIX: Final = ".slurm-"
"""With a user id, the folder in which Slurm's tasks meet before a run starts; see `gala.hosts.slurm`."""
JOB_FOLDER_PREFIX: Final = ".gala-job-"
"""With a Slurm job's id, the name of ENV_JOB_FOLDER."""
HEARTBEAT_PREFIX: Final = ".launcher-"
"""With a host's name, the file that its launcher keeps touching; see `gala.run_folder.heartbeat`."""
LOCK_FILE: Final = "launcher.lock"
"""Locked with flock for the launcher's lifetime."""
REPORT_FILE: Final = "report.html"
RUNS_DIRECTORY: Final = "runs"
CODE_DIRECTORY: Final = "code"
"""The run's code bundles, as `<sha256>.tar.gz`."""
FINAL_DIRECTORY: Final = "final"
"""In the run directory: the averaged model and its card. In a learner's directory: its final parameters."""
BEST_DIRECTORY: Final = "best"
"""The model with the best periodic evaluation: the run's in the run directory, a learner's in its directory."""
MODEL_FILE: Final = "model.safetensors"
CARD_FILE: Final = "card.json"
"""The averaged model's metadata: spec, seeds, versions and scores."""
MODEL_RECORD_FILE: Final = "model.json"
"""The metadata of a single learner's final or best model."""
METRICS_FILE: Final = "metrics.jsonl"
CLEAN_EXIT_MESSAGE: Final = "there is nothing more to do"
"""The last log line of a worker that has no work left."""
LOG_FILE: Final = "log.txt"
TENSORBOARD_DIRECTORY: Final = "tensorboard"
REPLAY_DIRECTORY: Final = "replay"
"""In a learner's folder: the steps of GALA-SAC's replay buffer."""
CHECKPOINTS_DIRECTORY: Final = "checkpoints"
CHECKPOINT_TENSORS_FILE: Final = "state.safetensors"
CHECKPOINT_RECORD_FILE: Final = "state.json"


def learner_name(run_name: str, rank: int) -> str:
    """Return the name of a learner's pod, which also identifies it in logs: `pong-0`."""
    return f"{run_name}-{rank}"


def service_name(run_name: str) -> str:
    """Return the name of the run's headless Service, which is the run's name."""
    return run_name


def plan_name(run_name: str) -> str:
    """Return the name of the ConfigMap that holds plan.json."""
    return f"{run_name}-plan"


def results_name(run_name: str) -> str:
    """Return the name of the results pod, and of its claim if it has one."""
    return f"{run_name}-results"


def pod_group_name(run_name: str, run_uid: str) -> str:
    """Return the name of a run's PodGroup, which is also a label's value. The uid keeps it from being taken."""
    return f"{run_name}-{run_uid.replace('-', '')[:10]}"


def secret_name(run_name: str, run_uid: str) -> str:
    """Return the name of the Secret with a run's certificate and token.

    The operator cannot read a Secret's owner, so the uid tells it from that of an earlier run of the same name.
    """
    return f"{run_name}-credentials-{run_uid.replace('-', '')[:10]}"


def learner_host(run_name: str, namespace: str, rank: int) -> str:
    """Return the cluster-internal DNS name of a learner's pod under the run's headless Service."""
    return f"{learner_name(run_name, rank)}.{service_name(run_name)}.{namespace}.svc"


def certificate_name(namespace: str) -> str:
    """Return the DNS name in the certificates of all learners of a namespace, whatever their run.

    No pod has this name. It includes the namespace, so that one CA can sign for several namespaces and keep them apart.
    """
    return f"gala-learners.{namespace}.svc"


def writer_file(rank: int) -> str:
    """Return the name of the file in a pod's run folder that says which process may write the rank's folder."""
    return f".writer-{rank}"


def learner_directory(rank: int) -> str:
    """Return the name of a learner's folder in the run directory: `learner-0`."""
    return f"learner-{rank}"


def checkpoint_directory(global_step: int) -> str:
    """Return the name of a checkpoint's folder, zero-padded so that names sort by step: `step-000001000000`."""
    return f"step-{global_step:012d}"


def find_learners(run_dir: Path, name: str = "") -> dict[int, Path]:
    """Return the learners' folders by ascending rank, or the files in them that have this `name`."""
    ranks = {path: path.relative_to(run_dir).parts[0].partition("-")[2] for path in run_dir.glob(f"learner-*/{name}")}
    return dict(sorted((int(rank), path) for path, rank in ranks.items() if rank.isascii() and rank.isdecimal()))


def wrap_spec(name: object, spec: object) -> dict[str, Any]:
    """Return the document of a GalaRun with this name and spec."""
    return {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": name}, "spec": spec}
