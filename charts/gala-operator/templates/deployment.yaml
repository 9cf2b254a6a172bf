{{- if hasPrefix "registry.invalid/" .Values.image.repository }}
{{- fail "no operator image: build both images from GALA's Dockerfile, push them to your registry, and pass --set image.repository=REGISTRY/gala-operator --set worker.image.repository=REGISTRY/gala-worker" }}
{{- end }}
{{- if and (gt (int .Values.replicas) 1) (not .Values.leaderElection.enabled) }}
{{- fail "replicas > 1 needs leaderElection.enabled=true: without it all replicas would reconcile the same runs" }}
{{- end }}
{{- include "gala-operator.checkSettings" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "gala-operator.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gala-operator.labels" . | nindent 4 }}
  {{- with .Values.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  replicas: {{ .Values.replicas }}
  strategy:
    {{- if .Values.leaderElection.enabled }}
    # Set explicitly, defaults included: on a change to Recreate, helm removes only the fields that it has set.
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
    {{- else }}
    # The old operator must be gone before the new one starts.
    type: Recreate
    {{- end }}
  selector:
    matchLabels:
      {{- include "gala-operator.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "gala-operator.labels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: operator
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "gala-operator.serviceAccountName" . | quote }}
      automountServiceAccountToken: true
      # Service links would put variables like GALA_OPERATOR_SERVICE_HOST among the operator's settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      containers:
        - name: operator
          image: {{ include "gala-operator.image" (dict "image" .Values.image "root" $) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [python, -m, gala_operator]
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          env:
            - name: GALA_OPERATOR_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: GALA_OPERATOR_IDENTITY
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: GALA_OPERATOR_NAMESPACES
              value: {{ .Values.watchNamespaces | uniq | join "," | quote }}
            - name: GALA_OPERATOR_WORKER_IMAGE
              value: {{ include "gala-operator.image" (dict "image" .Values.worker.image "root" $) | quote }}
            - name: GALA_OPERATOR_WORKERS
              value: {{ .Values.controller.workers | quote }}
            - name: GALA_OPERATOR_API_CONCURRENCY
              value: {{ .Values.controller.apiConcurrency | quote }}
            - name: GALA_OPERATOR_RESYNC_SECONDS
              value: {{ .Values.controller.resyncSeconds | quote }}
            - name: GALA_OPERATOR_POLL_SECONDS
              value: {{ .Values.controller.pollSeconds | quote }}
            - name: GALA_OPERATOR_STATUS_SECONDS
              value: {{ .Values.controller.statusSeconds | quote }}
            - name: GALA_OPERATOR_RESTART_SECONDS
              value: {{ .Values.controller.restartSeconds | quote }}
            - name: GALA_OPERATOR_RESTART_SECONDS_MAX
              value: {{ .Values.controller.restartSecondsMax | quote }}
            - name: GALA_OPERATOR_HTTP_PORT
              value: {{ .Values.controller.httpPort | quote }}
            - name: GALA_OPERATOR_LEADER_ELECTION
              value: {{ .Values.leaderElection.enabled | quote }}
            - name: GALA_OPERATOR_LEASE_SECONDS
              value: {{ .Values.leaderElection.leaseSeconds | quote }}
            - name: GALA_OPERATOR_MONITORING_NAMESPACE
              value: {{ .Values.monitoring.namespace | quote }}
            - name: GALA_OPERATOR_LOG_FORMAT
              value: {{ .Values.controller.logFormat | quote }}
            {{- /* With `helm upgrade --reuse-values` from an older chart these sections are missing. */}}
            {{- $storage := .Values.storage | default dict }}
            {{- $requests := .Values.worker.defaultResources | default dict }}
            {{- $security := .Values.security | default dict }}
            {{- $gang := .Values.gangScheduling | default dict }}
            {{- if and $storage.secretName (not $storage.uri) }}
            {{- fail "storage.secretName needs storage.uri" }}
            {{- end }}
            - name: GALA_OPERATOR_DEFAULT_STORAGE_URI
              value: {{ get $storage "uri" | quote }}
            - name: GALA_OPERATOR_DEFAULT_STORAGE_SECRET
              value: {{ get $storage "secretName" | quote }}
            - name: GALA_OPERATOR_DEFAULT_STORAGE_CLASS
              value: {{ get $storage "className" | quote }}
            - name: GALA_OPERATOR_MUTUAL_TLS
              value: {{ get $security "mutualTls" | quote }}
            - name: GALA_OPERATOR_VOLCANO_SCHEDULER
              value: {{ get $gang "volcano" | quote }}
            - name: GALA_OPERATOR_COSCHEDULING_SCHEDULER
              value: {{ get $gang "coscheduling" | quote }}
            - name: GALA_OPERATOR_DEFAULT_RESOURCES
              value: {{ get $requests "enabled" | quote }}
            - name: GALA_OPERATOR_CPU_PER_LEARNER
              value: {{ get $requests "cpuPerLearner" | quote }}
            - name: GALA_OPERATOR_CPU_PER_GPU_LEARNER
              value: {{ get $requests "cpuPerGpuLearner" | quote }}
            - name: GALA_OPERATOR_CPU_PER_SIMULATOR
              value: {{ get $requests "cpuPerSimulator" | quote }}
            - name: GALA_OPERATOR_MAX_CPU_PER_LEARNER
              value: {{ get $requests "maxCpuPerLearner" | quote }}
            - name: GALA_OPERATOR_MEMORY_PER_LEARNER
              value: {{ get $requests "memoryPerLearner" | quote }}
            - name: GALA_OPERATOR_MEMORY_PER_GPU_LEARNER
              value: {{ get $requests "memoryPerGpuLearner" | quote }}
            - name: GALA_OPERATOR_MEMORY_PER_SIMULATOR
              value: {{ get $requests "memoryPerSimulator" | quote }}
            - name: GALA_OPERATOR_RUN_DEFAULTS
              value: {{ empty (.Values.runDefaults | default dict | values | compact) | ternary "" (toJson .Values.runDefaults) | quote }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: http
              containerPort: {{ .Values.controller.httpPort }}
              protocol: TCP
          startupProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 3
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if .Values.affinity }}
      affinity:
        {{- toYaml .Values.affinity | nindent 8 }}
      {{- else if gt (int .Values.replicas) 1 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "gala-operator.selectorLabels" . | nindent 20 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints }}
        {{- $selector := dict "labelSelector" (dict "matchLabels" (include "gala-operator.selectorLabels" $ | fromYaml)) }}
        - {{- merge (deepCopy .) (ternary (dict) $selector (hasKey . "labelSelector")) | toYaml | nindent 10 }}
        {{- end }}
      {{- end }}
