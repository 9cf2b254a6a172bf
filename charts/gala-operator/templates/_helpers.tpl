{{/* Names. A release called `gala` gives `gala-operator`, `gala-operator` itself, anything else `<release>-gala-operator`. */}}
{{- define "gala-operator.fullname" -}}
{{- $name := printf "%s-%s" .Release.Name .Chart.Name }}
{{- if .Values.fullnameOverride }}
{{- $name = .Values.fullnameOverride }}
{{- else if contains .Chart.Name .Release.Name }}
{{- $name = .Release.Name }}
{{- else if hasPrefix (printf "%s-" .Release.Name) .Chart.Name }}
{{- $name = .Chart.Name }}
{{- end }}
{{- $name = $name | trunc 50 | trimSuffix "-" }}
{{- if not (regexMatch "^[a-z][a-z0-9-]*$" $name) }}
{{- fail (printf "invalid Service name %s: it must start with a letter and contain only letters, digits and '-'; set fullnameOverride" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{- define "gala-operator.serviceAccountName" -}}
{{- if .Values.serviceAccount.create }}
{{- default (include "gala-operator.fullname" .) .Values.serviceAccount.name }}
{{- else }}
{{- required "serviceAccount.name is required when serviceAccount.create is false" .Values.serviceAccount.name }}
{{- end }}
{{- end }}

{{/* Labels. The selector labels must never change, because a Deployment's selector is immutable. Every run's
NetworkPolicy admits the operator by app.kubernetes.io/name, so that label does not depend on the release name. */}}
{{- define "gala-operator.selectorLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: operator
{{- end }}

{{- define "gala-operator.labels" -}}
{{- $standard := dict
  "helm.sh/chart" (printf "%s-%s" .Chart.Name (.Chart.Version | replace "+" "_"))
  "app.kubernetes.io/version" (.Chart.AppVersion | toString)
  "app.kubernetes.io/part-of" "gala"
  "app.kubernetes.io/managed-by" .Release.Service
}}
{{- merge (include "gala-operator.selectorLabels" . | fromYaml) $standard .Values.commonLabels | toYaml }}
{{- end }}

{{/* repository:tag, or repository@digest. Called with (dict "image" VALUES "root" $). */}}
{{- define "gala-operator.image" -}}
{{- if .image.digest }}
{{- printf "%s@%s" .image.repository .image.digest }}
{{- else }}
{{- printf "%s:%s" .image.repository (default .root.Chart.AppVersion .image.tag) }}
{{- end }}
{{- end }}

{{/* The operator's RBAC rules in a watched namespace: exactly the requests that it makes. */}}
{{- define "gala-operator.rules" -}}
- apiGroups: [gala.dev]
  resources: [galaruns]
  verbs: [get, list, watch, delete]  # get, delete: ttlSecondsAfterFinished
- apiGroups: [gala.dev]
  resources: [galaruns/status]
  verbs: [patch]
- apiGroups: [gala.dev]
  resources: [galaruns/finalizers]
  verbs: [update]  # for blockOwnerDeletion, where OwnerReferencesPermissionEnforcement is on
- apiGroups: [""]
  resources: [pods, persistentvolumeclaims]
  verbs: [get, list, watch, create, patch, delete]  # a claim is deleted when its node is lost, or it is unbound
- apiGroups: [""]
  resources: [services, configmaps]
  verbs: [get, list, watch, create, patch, delete]  # delete: that plugin demands it for adoption
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]  # each run's credentials and copied results. With any other verb it could read Secrets
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [events]
  verbs: [list, create, patch]  # list: why a pod's container is not created
- apiGroups: [kueue.x-k8s.io]
  resources: [workloads]
  verbs: [get, patch]  # why a pod waits in a queue; an evicted run becomes an owner, to keep its place
{{- range $value, $group := dict "volcano" "scheduling.volcano.sh" "coscheduling" "scheduling.x-k8s.io" }}
{{- if get ($.Values.gangScheduling | default dict) $value }}
- apiGroups: [{{ $group }}]
  resources: [podgroups]
  verbs: [create, patch]  # a server-side apply needs both
{{- end }}
{{- end }}
{{- end }}
