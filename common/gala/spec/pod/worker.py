"""Pod settings: `spec.worker` and `spec.checkpoint.volume`. `gala run` reads only `gpus`, `cudaGraphs` and `cpuRoles`.

The pod fields that a GalaRun may set are an explicit allow-list. This is a security boundary: permission to create a
GalaRun must not give access to the node's namespaces, files or privileges.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal

from pydantic import Field, StringConstraints

from gala import names
from gala.spec.base import (
    EMPTY_MEANS_UNSET,
    LABEL_KEY,
    DnsLabel,
    Integer,
    Labels,
    ObjectName,
    Positive,
    Quantities,
    Quantity,
    Rule,
    Section,
    unique_by,
)
from gala.spec.pod.dns import DnsConfig, HostAlias
from gala.spec.pod.init_containers import Image, InitContainer
from gala.spec.pod.scheduling import Affinity, SpreadConstraint, Toleration
from gala.spec.pod.security import Confinement
from gala.spec.pod.variables import EnvironmentSource, EnvironmentVariable
from gala.spec.pod.volumes import ClaimMetadata, Volume, VolumeMount

DEFAULT_CLAIM_SIZE: Final = "10Gi"
GPU_RESOURCE: Final = "nvidia.com/gpu"
PROFILE_PREFIXES: Final = (
    "container.apparmor.security.beta.kubernetes.io/",
    "container.seccomp.security.alpha.kubernetes.io/",
    "seccomp.security.alpha.kubernetes.io/",
)
"""Prefixes of annotations that, on some API servers, override the confinement in a pod's securityContext."""

_UNIQUE_NAMES, _BY_NAME = unique_by("name")
_UNIQUE_PATHS, _BY_PATH = unique_by("mount_path")


def is_extended_resource(name: str) -> bool:
    """Return whether a resource is outside Kubernetes' own domain, as those of device plugins are."""
    return "/" in name and "kubernetes.io/" not in name


class Resources(Section):
    """Compute resources of a pod's container, which all its learners share."""

    requests: Quantities = Field(
        default={}, description="Resources that the scheduler reserves, such as {cpu: 4, memory: 8Gi}."
    )
    limits: Quantities = Field(default={}, description="Maximum resources that the container may use.")

    rules: ClassVar[tuple[Rule, ...]] = tuple(
        Rule(
            path=part,
            holds=lambda resources, part=part: GPU_RESOURCE not in getattr(resources, part),  # type: ignore[misc]
            cel=f"!('{GPU_RESOURCE}' in self.{part})",
            message=f"must not have {GPU_RESOURCE}",
            remedy="set spec.worker.gpus instead",
        )
        for part in ("requests", "limits")
    )


class ResourceClaim(Section):
    """A claim on GPUs through Dynamic Resource Allocation, as in a Pod's spec."""

    name: DnsLabel = Field(description="Name of the claim within the pod.")
    resource_claim_template_name: ObjectName | None = Field(
        default=None, description="A ResourceClaimTemplate in the run's namespace: each pod gets GPUs of its own."
    )
    resource_claim_name: ObjectName | None = Field(
        default=None, description="A ResourceClaim in the run's namespace: all pods share its GPUs, on their node."
    )

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="",
            holds=lambda claim: (claim.resource_claim_template_name is None) != (claim.resource_claim_name is None),
            cel="has(self.resourceClaimTemplateName) != has(self.resourceClaimName)",
            message="must have exactly one of resourceClaimTemplateName and resourceClaimName",
            remedy="name a template to give each pod its own GPUs",
        ),
    )


class PodSecurityContext(Confinement):
    """User and groups of a learner's pod. All other settings follow the restricted Pod Security Standard."""

    run_as_user: Positive | None = Field(
        default=None, description="User id of the learner; never 0 (root). Unset = the image's user."
    )
    run_as_group: Positive | None = Field(
        default=None, description="Group id of the learner. Unset = the image's group."
    )
    fs_group: Positive | None = Field(default=None, description="Group that owns the volumes' files.")
    fs_group_change_policy: Literal["OnRootMismatch", "Always"] | None = Field(
        default=None, description="When the kubelet gives a volume's files to that group."
    )
    supplemental_groups: Annotated[tuple[Positive, ...], Field(max_length=32)] | None = Field(
        default=None, description="Further groups of all containers."
    )


class ImagePullSecret(Section):
    """A Secret with the credentials of an image registry."""

    name: ObjectName = Field(description="Name of the Secret, in the run's namespace.")


class PodMetadata(ClaimMetadata):
    """Labels and annotations that are added to every pod of the run."""

    rules: ClassVar[tuple[Rule, ...]] = (
        *ClaimMetadata.rules,
        Rule(
            path="annotations",
            holds=lambda metadata: not any(key.startswith(PROFILE_PREFIXES) for key in metadata.annotations),
            cel="self.annotations.all(key, "
            + " && ".join(f"!key.startsWith('{prefix}')" for prefix in PROFILE_PREFIXES)
            + ")",
            message="must not choose AppArmor or seccomp profiles",
            remedy="remove them: every pod is confined as the restricted Pod Security Standard requires",
        ),
    )


class PodSpec(Section):
    """The fields of a pod that may be set. Host namespaces, host paths and privileges are not among them."""

    volumes: Annotated[tuple[Volume, ...], Field(max_length=32), _UNIQUE_NAMES] = Field(
        default=(), description="Additional volumes, with unique names.", json_schema_extra=_BY_NAME
    )
    volume_mounts: Annotated[tuple[VolumeMount, ...], Field(max_length=64), _UNIQUE_PATHS] = Field(
        default=(), description="Mounts of those volumes in the learner's container.", json_schema_extra=_BY_PATH
    )
    image_pull_secrets: Annotated[tuple[ImagePullSecret, ...], Field(max_length=16)] = Field(
        default=(), description="Credentials for private image registries."
    )
    scheduler_name: ObjectName | None = Field(
        default=None, description="Name of the scheduler; unset = the cluster's default."
    )
    runtime_class_name: ObjectName | None = Field(
        default=None,
        description="RuntimeClass of the pods, such as nvidia. In a run with GPUs, a pod without one does not use it.",
    )
    termination_grace_period_seconds: Annotated[Integer, Field(ge=1, le=3600)] = Field(
        default=60, description="Seconds after SIGTERM for a learner to save a checkpoint and leave the ring."
    )
    topology_spread_constraints: Annotated[tuple[SpreadConstraint, ...], Field(max_length=8)] = Field(
        default=(), description="Constraints that spread the learners over nodes and zones."
    )
    security_context: PodSecurityContext | None = Field(default=None, description="User and groups of the pods.")
    init_containers: Annotated[
        Annotated[tuple[InitContainer, ...], Field(max_length=8), _UNIQUE_NAMES] | None, EMPTY_MEANS_UNSET
    ] = Field(
        default=None,
        description="Containers that start in turn before the learners, and before the final evaluation. Those with"
        " restartPolicy Always are sidecars, which keep running.",
        json_schema_extra=_BY_NAME,
    )
    resource_claims: Annotated[
        Annotated[tuple[ResourceClaim, ...], Field(max_length=8), _UNIQUE_NAMES] | None, EMPTY_MEANS_UNSET
    ] = Field(default=None, description="Claims on devices that only sidecars use.", json_schema_extra=_BY_NAME)
    dns_config: DnsConfig | None = Field(default=None, description="Additions to /etc/resolv.conf.")
    host_aliases: Annotated[Annotated[tuple[HostAlias, ...], Field(max_length=32)] | None, EMPTY_MEANS_UNSET] = Field(
        default=None, description="Additions to /etc/hosts."
    )

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="volumeMounts",
            holds=lambda pod: {mount.name for mount in pod.volume_mounts} <= {volume.name for volume in pod.volumes},
            cel="self.volumeMounts.all(mount, self.volumes.exists(volume, volume.name == mount.name))",
            message="must name volumes that are listed in volumes",
            remedy="add the volume to podTemplate.spec.volumes",
        ),
        Rule(
            path="initContainers",
            holds=lambda pod: (
                {mount.name for each in pod.init_containers or () for mount in each.volume_mounts}
                <= {volume.name for volume in pod.volumes}
            ),
            cel="!has(self.initContainers) || self.initContainers.all(each,"
            " each.volumeMounts.all(mount, self.volumes.exists(volume, volume.name == mount.name)))",
            message="must mount only volumes that are listed in volumes",
            remedy="add the volume to podTemplate.spec.volumes",
        ),
    )


class PodTemplate(Section):
    """Settings that are merged into the operator's pods. Only the fields listed here are allowed."""

    metadata: PodMetadata = Field(default=PodMetadata(), description="Labels and annotations of the pods.")
    spec: PodSpec = Field(default=PodSpec(), description="Fields of the pods.")


class WorkerSettings(Section):
    """The pods that the learners run in. `gala run` reads only `gpus`, `cudaGraphs` and `cpuRoles`."""

    image: Image | None = Field(
        default=None, description="Container image of the learners; unset = the operator's default worker image."
    )
    image_pull_policy: Literal["Always", "IfNotPresent", "Never"] = Field(
        default="IfNotPresent", description="Image pull policy of the pods."
    )
    gpus: Annotated[Integer, Field(ge=0, le=16)] = Field(
        default=1,
        description="GPUs reserved per pod; 0 = CPU only. The pod's learners are spread over them, and each uses one.",
    )
    cuda_graphs: bool | None = Field(
        default=None,
        description="Whether a GPU replays acting and gradient steps as CUDA graphs. true also captures a custom"
        " network, whose Python then no longer runs, and puts even a small network on the GPU. Unset = the built-in"
        " networks.",
    )
    gpu_resource_name: Annotated[str, StringConstraints(max_length=317, pattern=LABEL_KEY)] | None = Field(
        default=None,
        description="The resource that `gpus` counts, such as nvidia.com/mig-1g.10gb or nvidia.com/gpu.shared. Unset ="
        f" {GPU_RESOURCE}.",
    )
    resource_claims: Annotated[
        Annotated[tuple[ResourceClaim, ...], Field(max_length=8), _UNIQUE_NAMES] | None, EMPTY_MEANS_UNSET
    ] = Field(
        default=None,
        description="Claims through which each pod gets its `gpus`, in place of a device plugin's resource. They need"
        " Kubernetes 1.34 and a DRA driver.",
        json_schema_extra=_BY_NAME,
    )
    learners_per_pod: Annotated[Integer, Field(ge=1, le=names.MAX_LEARNERS_PER_POD)] | None = Field(
        default=None,
        description="Learners that run as processes of one pod and share its GPUs and resources. The last pod may hold"
        " fewer. It cannot change once the run is in a cluster. Unset = 1.",
    )
    cpu_roles: Annotated[
        Annotated[tuple[Literal["actor", "server"], ...], Field(max_length=2)] | None, EMPTY_MEANS_UNSET
    ] = Field(
        default=None,
        description="Roles that run on the CPU: actor (IMPALA) or server (A3C). A pod with only such roles has no GPU.",
    )
    resources: Resources = Field(
        default=Resources(),
        description="Compute resources per pod; applied to new pods. Without cpu and memory, the operator requests"
        " amounts that fit the pod's learners and simulators.",
    )
    node_selector: Labels = Field(default={}, description="Labels that a node must have to run a learner.")
    tolerations: Annotated[tuple[Toleration, ...], Field(max_length=32)] = Field(
        default=(), description="Node taints that the pods tolerate."
    )
    affinity: Affinity | None = Field(default=None, description="Affinity of the pods, as in a Pod's spec.")
    priority_class_name: ObjectName | None = Field(default=None, description="PriorityClass of the pods.")
    service_account_name: ObjectName | None = Field(
        default=None,
        description="ServiceAccount of the pods, such as one with a workload identity for the storage. Its API token is"
        " not mounted. Unset = the namespace's default.",
    )
    env: Annotated[tuple[EnvironmentVariable, ...], Field(max_length=64), _UNIQUE_NAMES] = Field(
        default=(), description="Environment variables of the learners, with unique names.", json_schema_extra=_BY_NAME
    )
    env_from: Annotated[Annotated[tuple[EnvironmentSource, ...], Field(max_length=16)] | None, EMPTY_MEANS_UNSET] = (
        Field(default=None, description="Secrets and ConfigMaps whose keys become variables, unless `env` has them.")
    )
    pod_template: PodTemplate | None = Field(default=None, description="Additional, restricted settings of the pods.")

    @property
    def sidecars(self) -> tuple[InitContainer, ...]:
        """The init containers that keep running beside the learners."""
        containers = (self.pod_template and self.pod_template.spec.init_containers) or ()
        return tuple(container for container in containers if container.restart_policy)

    @property
    def gpu_resource(self) -> str:
        """The name of the resource that `gpus` counts."""
        return self.gpu_resource_name or GPU_RESOURCE

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="gpuResourceName",
            holds=lambda worker: worker.gpu_resource_name is None or is_extended_resource(worker.gpu_resource_name),
            cel="!has(self.gpuResourceName) || (self.gpuResourceName.contains('/')"
            " && !self.gpuResourceName.contains('kubernetes.io/'))",
            message="must be the extended resource of a device plugin",
            remedy="write it with its domain, as `kubectl describe node` does, such as nvidia.com/mig-1g.10gb",
        ),
        Rule(
            path="resources",
            holds=lambda worker: worker.gpu_resource_name not in {*worker.resources.requests, *worker.resources.limits},
            cel="!has(self.gpuResourceName) || !(self.gpuResourceName in self.resources.requests"
            " || self.gpuResourceName in self.resources.limits)",
            message="must not have the resource that gpuResourceName names",
            remedy="set spec.worker.gpus instead",
        ),
        Rule(
            path="resourceClaims",
            holds=lambda worker: not worker.resource_claims or (worker.gpus > 0 and worker.gpu_resource_name is None),
            cel="!has(self.resourceClaims) || self.resourceClaims.size() == 0"
            " || (self.gpus > 0 && !has(self.gpuResourceName))",
            message="must be unset when gpus is 0 or gpuResourceName is set",
            remedy="set gpus to the number of GPUs that the claims give a pod, and remove gpuResourceName",
        ),
    )


class CheckpointVolume(Section):
    """Checkpoint storage in a cluster: a new claim for each pod, or one existing claim for all.

    A run without storage gets new claims by default. They are deleted with the run.
    """

    size: Quantity | None = Field(
        default=None, description=f"Size of the claim that is created for each pod; unset = {DEFAULT_CLAIM_SIZE}."
    )
    storage_class_name: ObjectName | None = Field(
        default=None, description="StorageClass of those claims; unset = the cluster's default."
    )
    access_mode: Literal["ReadWriteOnce", "ReadWriteOncePod", "ReadWriteMany"] | None = Field(
        default=None, description="Access mode of those claims; unset = ReadWriteOnce."
    )
    claim_name: ObjectName | None = Field(
        default=None, description="An existing ReadWriteMany claim that all learners share, with a folder for each."
    )
    ephemeral: bool | None = Field(
        default=None,
        description="Create no claims. Without storage, a suspension or the loss of all pods then deletes the"
        " training, and the final model goes with its pod.",
    )

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="",
            holds=lambda volume: volume.size is None or volume.claim_name is None,
            cel="!(has(self.size) && has(self.claimName))",
            message="must have at most one of size and claimName",
            remedy="give a size for a claim per pod, or the name of an existing claim",
        ),
        Rule(
            path="ephemeral",
            holds=lambda volume: (
                not volume.ephemeral
                or not (volume.size or volume.storage_class_name or volume.access_mode or volume.claim_name)
            ),
            cel="!has(self.ephemeral) || !self.ephemeral"
            " || !(has(self.size) || has(self.storageClassName) || has(self.accessMode) || has(self.claimName))",
            message="cannot be true together with another field of the volume",
            remedy="an ephemeral run has no claims; remove the other fields, or this one",
        ),
        Rule(
            path="storageClassName",
            holds=lambda volume: volume.storage_class_name is None or volume.claim_name is None,
            cel="!(has(self.storageClassName) && has(self.claimName))",
            message="must be unset when claimName is set",
            remedy="an existing claim has its storage class already; remove it",
        ),
        Rule(
            path="accessMode",
            holds=lambda volume: volume.access_mode is None or volume.claim_name is None,
            cel="!(has(self.accessMode) && has(self.claimName))",
            message="must be unset when claimName is set",
            remedy="an existing claim has its access mode already; remove it",
        ),
    )
