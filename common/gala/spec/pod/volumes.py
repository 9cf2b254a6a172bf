"""Volumes and volume mounts in `spec.worker.podTemplate`.

Every source is modelled field by field, so that no setting reaches a pod unchecked. Fields that could make a claim bind
or copy another volume (`volumeName`, `dataSourceRef`) are not allowed.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal

from pydantic import Field, StringConstraints

from gala.names import PLAN_MOUNT
from gala.spec.base import (
    ABSOLUTE_PATH,
    Annotations,
    Attributes,
    DataKey,
    DnsLabel,
    Integer,
    Labels,
    ObjectName,
    Quantities,
    Quantity,
    Rule,
    Section,
    Switch,
    forbid_reserved_keys,
    require_one_of,
)
from gala.spec.pod.variables import FieldSelector, ObjectSelector, ResourceSelector

VOLUME_SOURCES: Final = (
    "empty_dir",
    "config_map",
    "secret",
    "persistent_volume_claim",
    "ephemeral",
    "nfs",
    "csi",
    "downward_api",
    "projected",
)

AccessMode = Literal["ReadWriteOnce", "ReadWriteOncePod", "ReadWriteMany", "ReadOnlyMany"]
Mode = Annotated[Integer, Field(ge=0, le=0o777)]


class EmptyDirectory(Section):
    """An initially empty directory that is deleted with the pod."""

    medium: Literal["", "Memory"] | None = Field(
        default=None,
        description="Memory = tmpfs, which counts towards the container's memory; unset = the node's disk.",
    )
    size_limit: Quantity | None = Field(default=None, description="Maximum size, such as 8Gi.")


class FileItem(Section):
    """A key that is projected to a file."""

    key: DataKey = Field(description="The key.")
    path: Annotated[str, StringConstraints(min_length=1, max_length=1024)] = Field(
        description="Path of the file, relative to the volume."
    )
    mode: Mode | None = Field(default=None, description="Permissions of the file, 0 to 511 (octal 0777).")


class _Files(Section):
    items: Annotated[tuple[FileItem, ...], Field(max_length=64)] = Field(
        default=(), description="Keys to project to files; empty = all keys."
    )
    default_mode: Mode | None = Field(default=None, description="Permissions of the files, 0 to 511 (octal 0777).")
    optional: Switch = Field(default=False, description="Start the pod even if the object does not exist.")


class ConfigMapFiles(_Files):
    """The files of a ConfigMap."""

    name: ObjectName = Field(description="Name of the ConfigMap, in the run's namespace.")


class SecretFiles(_Files):
    """The files of a Secret."""

    secret_name: ObjectName = Field(description="Name of the Secret, in the run's namespace.")


class FieldFile(Section):
    """A file with a field of the pod."""

    path: Annotated[str, StringConstraints(min_length=1, max_length=1024)] = Field(description="Its relative path.")
    field_ref: FieldSelector | None = Field(default=None, description="A field of the pod's metadata.")
    resource_field_ref: ResourceSelector | None = Field(default=None, description="A request or limit.")


class FieldFiles(Section):
    """Fields of the pod as files."""

    items: Annotated[tuple[FieldFile, ...], Field(max_length=16)] = Field(description="The files.")
    default_mode: Mode | None = Field(default=None, description="Permissions of the files, 0 to 511 (octal 0777).")


class ProjectedObject(ObjectSelector):
    """The files of a Secret or ConfigMap."""

    items: Annotated[tuple[FileItem, ...], Field(max_length=64)] = Field(default=(), description="Empty = all keys.")


class Projection(Section):
    """One source of a projected volume. A ServiceAccount's token is not allowed."""

    config_map: ProjectedObject | None = Field(default=None, description="The files of a ConfigMap.")
    secret: ProjectedObject | None = Field(default=None, description="The files of a Secret.")

    rules: ClassVar[tuple[Rule, ...]] = (require_one_of("config_map", "secret"),)


class ProjectedFiles(Section):
    """The files of several objects in one folder."""

    sources: Annotated[tuple[Projection, ...], Field(max_length=16)] = Field(description="The objects.")
    default_mode: Mode | None = Field(default=None, description="Permissions of the files, 0 to 511 (octal 0777).")


class ExistingClaim(Section):
    """An existing claim."""

    claim_name: ObjectName = Field(description="Name of the PersistentVolumeClaim, in the run's namespace.")
    read_only: Switch = Field(default=False, description="Attach without write access.")


class ClaimMetadata(Section):
    """Labels and annotations of a claim."""

    labels: Labels = Field(default={}, description="Labels. Keys under gala.dev/ are reserved for the operator.")
    annotations: Annotations = Field(
        default={}, description="Annotations. Keys under gala.dev/ are reserved for the operator."
    )

    rules: ClassVar[tuple[Rule, ...]] = (forbid_reserved_keys("labels"), forbid_reserved_keys("annotations"))


class ClaimResources(Section):
    """Resources that a claim requests."""

    requests: Quantities = Field(description="The size, such as {storage: 10Gi}.")


class ClaimSpec(Section):
    """The spec of a claim that is created for a pod."""

    access_modes: Annotated[tuple[AccessMode, ...], Field(min_length=1, max_length=4)] = Field(
        default=("ReadWriteOnce",), description="Access modes of the claim."
    )
    storage_class_name: ObjectName | None = Field(
        default=None, description="StorageClass of the claim; unset = the cluster's default."
    )
    resources: ClaimResources = Field(description="Resources that the claim requests.")


class ClaimTemplate(Section):
    """Template of the claim that is created for each pod."""

    metadata: ClaimMetadata = Field(default=ClaimMetadata(), description="Labels and annotations of the claim.")
    spec: ClaimSpec = Field(description="Spec of the claim.")


class EphemeralClaim(Section):
    """A claim that is deleted with the pod."""

    volume_claim_template: ClaimTemplate = Field(description="Template of the claim that is created for each pod.")


class NfsExport(Section):
    """An NFS export."""

    server: Annotated[str, StringConstraints(min_length=1, max_length=253)] = Field(
        description="Host name or IP address, as the nodes reach it."
    )
    path: Annotated[str, StringConstraints(min_length=1, max_length=1024)] = Field(description="The exported path.")
    read_only: Switch = Field(default=False, description="Mount without write access.")


class SecretReference(Section):
    """A Secret."""

    name: ObjectName = Field(description="Its name, in the run's namespace.")


class CsiVolume(Section):
    """An inline volume of a CSI driver."""

    driver: Annotated[str, StringConstraints(min_length=1, max_length=63)] = Field(description="Name of the driver.")
    volume_attributes: Attributes = Field(default={}, description="The driver's settings.")
    node_publish_secret_ref: SecretReference | None = Field(default=None, description="Credentials for the driver.")
    fs_type: Annotated[str, StringConstraints(max_length=63)] | None = Field(
        default=None, description="The file system, such as ext4."
    )
    read_only: Switch = Field(default=False, description="Mount without write access.")


class Volume(Section):
    """A volume of a learner's pod: a name and exactly one source. Other sources, above all hostPath, are refused."""

    name: DnsLabel = Field(
        description="Name that volumeMounts refer to. Names that begin with gala- are reserved for the operator."
    )
    empty_dir: EmptyDirectory | None = Field(default=None, description="An empty directory, deleted with the pod.")
    config_map: ConfigMapFiles | None = Field(default=None, description="The files of a ConfigMap.")
    secret: SecretFiles | None = Field(default=None, description="The files of a Secret.")
    persistent_volume_claim: ExistingClaim | None = Field(default=None, description="An existing claim.")
    ephemeral: EphemeralClaim | None = Field(default=None, description="A claim that is deleted with the pod.")
    nfs: NfsExport | None = Field(
        default=None, description="An NFS export. A namespace at the Pod Security level restricted refuses it."
    )
    csi: CsiVolume | None = Field(default=None, description="An inline volume of a CSI driver.")
    downward_api: FieldFiles | None = Field(default=None, alias="downwardAPI", description="Fields of the pod.")
    projected: ProjectedFiles | None = Field(default=None, description="Several Secrets and ConfigMaps.")

    @property
    def keeps_files(self) -> bool:
        """Whether pods can write files to it that outlive them. Of a CSI volume only its driver knows that."""
        source = self.persistent_volume_claim or self.nfs
        return source is not None and not source.read_only

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="",
            holds=lambda volume: sum(getattr(volume, source) is not None for source in VOLUME_SOURCES) == 1,
            cel="[has(self.emptyDir), has(self.configMap), has(self.secret), has(self.persistentVolumeClaim),"
            " has(self.ephemeral), has(self.nfs), has(self.csi), has(self.downwardAPI), has(self.projected)]"
            ".filter(present, present).size() == 1",
            message="must have exactly one source",
            remedy="keep one of emptyDir, configMap, secret, persistentVolumeClaim, ephemeral, nfs, csi,"
            " downwardAPI, projected",
        ),
        Rule(
            path="name",
            holds=lambda volume: not volume.name.startswith("gala-"),
            cel="!self.name.startsWith('gala-')",
            message="must not begin with gala-",
            remedy="use another name: these are reserved for the operator's volumes",
        ),
    )


class VolumeMount(Section):
    """A mount of a volume in a container."""

    name: DnsLabel = Field(description="Name of the volume.")
    mount_path: Annotated[str, StringConstraints(max_length=1024, pattern=ABSOLUTE_PATH)] = Field(
        description="Absolute path in the container."
    )
    sub_path: Annotated[str, StringConstraints(max_length=1024)] | None = Field(
        default=None, description="Path inside the volume; unset = its root."
    )
    sub_path_expr: Annotated[str, StringConstraints(max_length=1024)] | None = Field(
        default=None, description="In place of subPath: one with variables, such as $(POD_NAME)."
    )
    read_only: Switch = Field(default=False, description="Mount without write access.")

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="mountPath",
            holds=lambda mount: not f"{mount.mount_path}/".startswith(f"{PLAN_MOUNT}/"),
            cel=f"!(self.mountPath + '/').startsWith('{PLAN_MOUNT}/')",
            message=f"must not be {PLAN_MOUNT} or below it",
            remedy="mount it elsewhere: the learner reads its plan from there",
        ),
    )
