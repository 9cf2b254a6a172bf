# Every value of the chart with its default. helm rejects unknown values (values.schema.json).
# An image under the reserved domain .invalid is a placeholder: it cannot be pulled, and nobody can register it.

# -- Prefix of object names; empty = derived from the release name
fullnameOverride: ""

image:
  # -- Image of the operator, without tag
  repository: registry.invalid/set-image.repository
  # -- Tag; empty = the chart's appVersion
  tag: ""
  # -- Digest such as sha256:4f53...; overrides the tag
  digest: ""
  # -- Image pull policy: Always, IfNotPresent or Never
  pullPolicy: IfNotPresent

# -- Pull secrets for the operator's image: [{name: ...}]
imagePullSecrets: []

worker:
  image:
    # -- Learner image for runs without spec.worker.image, without tag
    repository: registry.invalid/set-worker.image.repository
    # -- Tag; empty = the chart's appVersion
    tag: ""
    # -- Digest; overrides the tag
    digest: ""
  defaultResources:
    # -- Request CPU and memory for the pods of a run that names neither; false = such pods are BestEffort
    enabled: true
    # -- Least CPU of a learner without a GPU
    cpuPerLearner: 250m
    # -- Least CPU of a learner with a GPU
    cpuPerGpuLearner: "1"
    # -- CPU of each Atari or asynchronous simulator; a learner gets their sum if that is more
    cpuPerSimulator: 125m
    # -- Upper bound of that sum
    maxCpuPerLearner: "8"
    # -- Memory of a learner without a GPU
    memoryPerLearner: 768Mi
    # -- Memory of a learner with a GPU
    memoryPerGpuLearner: 2Gi
    # -- Additional memory for each Atari or asynchronous simulator
    memoryPerSimulator: 16Mi

runDefaults:
  # -- Labels of every object that the operator creates for a run. In all of runDefaults, a run's own values win
  labels: {}
  # -- Annotations of those objects
  annotations: {}
  # -- Node selector of every run's new pods
  nodeSelector: {}
  # -- Tolerations of those pods
  tolerations: []
  # -- PriorityClass of those pods
  priorityClassName: ""
  # -- Pull secrets of those pods, which must exist in each run's namespace: [{name: ...}]
  imagePullSecrets: []

storage:
  # -- Object storage of new runs without spec.storage, such as s3://bucket/prefix: a run is kept under <uri>/<namespace>/<name>/. Empty = none
  uri: ""
  # -- Secret with that storage's credentials, which must exist in each run's namespace; empty = the pods' workload identity
  secretName: ""
  # -- StorageClass of the claims of runs that name none; empty = the cluster's default
  className: ""

security:
  # -- Give each new run a certificate, for gossip and HTTP; false = leave encryption to a service mesh. spec.gossip.tls overrides it
  mutualTls: true
  # -- The HTTP routes that serve files or end a learner always require the run's token; false is refused
  requireToken: true

gangScheduling:
  # -- schedulerName of Volcano, such as volcano: the essential pods of runs that use it get a PodGroup. Empty = none
  volcano: ""
  # -- The same for a scheduler with the Coscheduling plugin of scheduler-plugins, which may be default-scheduler
  coscheduling: ""

# -- Namespaces to watch; empty = all. With a list, the operator has permissions only in these
watchNamespaces: []

# -- Number of operator pods. More than one needs leaderElection.enabled; with 2, failover takes seconds
replicas: 1

leaderElection:
  # -- Elect a leader through a Lease; the other replicas stand by
  enabled: false
  # -- Seconds after which a Lease that is not renewed can be taken over
  leaseSeconds: 15

crds:
  # -- Install and upgrade the GalaRun CustomResourceDefinition with this release
  enabled: true
  # -- Keep the CRD, and with it all GalaRuns, when the release is uninstalled
  keep: true

controller:
  # -- Maximum number of concurrent reconciles
  workers: 16
  # -- Maximum number of concurrent API requests
  apiConcurrency: 32
  # -- Seconds between resyncs, which reconcile every run even if nothing changed
  resyncSeconds: 300
  # -- Seconds between polls of the /status of a run's learners
  pollSeconds: 10
  # -- Minimum seconds between writes of training progress to a run's status
  statusSeconds: 10
  # -- Second back-off of a failed learner in seconds (the first is 1 s); it doubles with every further failure
  restartSeconds: 10
  # -- Longest back-off of a failed learner in seconds
  restartSecondsMax: 300
  # -- Log format: json or text
  logFormat: json
  # -- Port of /healthz, /readyz and /metrics
  httpPort: 8080

serviceAccount:
  # -- Create a ServiceAccount for the operator
  create: true
  # -- Name of the ServiceAccount; empty = derived from the release name. Required when create is false
  name: ""
  # -- Annotations of the ServiceAccount
  annotations: {}

rbac:
  # -- Create the operator's roles and bindings
  create: true
  # -- Create ClusterRoles that let the role `view` read GalaRuns, and the roles `edit` and `admin` write them
  aggregate: true

# -- Labels of every object
commonLabels: {}
# -- Annotations of the Deployment
annotations: {}
# -- Annotations of the operator pod
podAnnotations: {}
# -- Labels of the operator pod
podLabels: {}
# -- Security context of the operator pod. The image's user is numeric and not root
podSecurityContext:
  runAsNonRoot: true
  seccompProfile:
    type: RuntimeDefault
# -- Security context of the operator container
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
# -- Resources of the operator. Its memory grows with the number of GalaRuns and their pods
resources:
  requests:
    cpu: 50m
    memory: 128Mi
  limits:
    memory: 512Mi
# -- PriorityClass of the operator pod
priorityClassName: ""
# -- Labels that a node must have to run the operator
nodeSelector:
  kubernetes.io/os: linux
# -- Affinity of the operator pod; empty = replicas prefer different nodes
affinity: {}
# -- Node taints that the operator pod tolerates
tolerations: []
# -- Spread of the replicas over nodes and zones. A constraint without labelSelector gets the operator's
topologySpreadConstraints: []
# -- Seconds that the operator gets to shut down
terminationGracePeriodSeconds: 30
# -- Additional environment variables of the operator. The prefix GALA_OPERATOR_ is reserved for the chart
extraEnv: []
# -- Additional volumes of the operator pod
extraVolumes: []
# -- Mounts of extraVolumes
extraVolumeMounts: []

podDisruptionBudget:
  # -- Create a PodDisruptionBudget when there is more than one replica
  enabled: true
  # -- Number of operator pods that may be disrupted at the same time
  maxUnavailable: 1

networkPolicy:
  # -- Allow ingress to the operator only from monitoring.namespace and the release's namespace
  enabled: true
  egress:
    # -- Also allow egress only to DNS, the API server and the learners
    enabled: false
    # -- Addresses of the API server: [10.0.0.1/32]; empty = any address
    apiServerCIDRs: []
    # -- Ports of the API server
    apiServerPorts: [443, 6443]

monitoring:
  # -- Namespace of Prometheus: its pods may scrape the operator and, by each run's NetworkPolicy, the learners
  namespace: ""
  serviceMonitor:
    # -- Let the Prometheus Operator scrape the operator
    enabled: false
    # -- Scrape interval
    interval: 30s
    # -- Labels that your Prometheus selects monitors by
    labels: {}
  podMonitor:
    # -- Let the Prometheus Operator scrape the learners of all runs. Needs monitoring.namespace
    enabled: false
    # -- Scrape interval
    interval: 30s
    # -- Labels that your Prometheus selects monitors by
    labels: {}
  prometheusRule:
    # -- Install the alerts
    enabled: false
    # -- Labels that your Prometheus selects rules by
    labels: {}
    # -- Names of alerts to disable
    disabled: []
  dashboards:
    # -- Install the Grafana dashboards as ConfigMaps, which Grafana's sidecar picks up
    enabled: false
    # -- Labels that the sidecar looks for
    labels:
      grafana_dashboard: "1"
    # -- Annotations of the ConfigMaps, such as the folder
    annotations: {}
