{{- if .Values.rbac.aggregate }}
# For users, not for the operator: the roles view, edit and admin extend to GalaRuns.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "gala-operator.fullname" . }}-view
  labels:
    {{- include "gala-operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - apiGroups: [gala.dev]
    resources: [galaruns]
    verbs: [get, list, watch]
  - apiGroups: [gala.dev]
    resources: [galaruns/scale, galaruns/status]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "gala-operator.fullname" . }}-edit
  labels:
    {{- include "gala-operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [gala.dev]
    resources: [galaruns]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
  - apiGroups: [gala.dev]
    resources: [galaruns/scale]
    verbs: [get, update, patch]
  - apiGroups: [gala.dev]
    resources: [galaruns/status]
    verbs: [get]
  - apiGroups: [""]  # `gala submit` ships code in a Secret. edit and admin have this already
    resources: [secrets]
    verbs: [create]
{{- end }}
