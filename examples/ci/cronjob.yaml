# Train every night inside the cluster. The Job fails if the policy scores below spec.evaluation.minReturn, so any
# monitoring of Jobs in your cluster also monitors the score. Each night's run has its own name, and its model stays
# in the storage: s3://my-bucket/nightly/nightly-cartpole-<date>-<suffix>/final/.
#
# Copy this file, and name your bucket in spec.storage. Remove that section if the operator has a default storage.
#
#   kubectl create secret generic gala-storage --from-env-file=storage.env     # AWS_ACCESS_KEY_ID=... and so on
#   kubectl apply -f cronjob.yaml
#   kubectl create job --from=cronjob/nightly-cartpole try     # run it once immediately
#
# The Job uses the operator's image, which contains the `gala` command but not torch. Name the image that you installed.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: gala-submit
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: gala-submit
rules:
  - apiGroups: [gala.dev]
    resources: [galaruns]
    verbs: [get, create, patch, delete]     # delete: a run whose code could not be shipped
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]                         # the run's code
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: gala-submit
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: gala-submit
subjects:
  - kind: ServiceAccount
    name: gala-submit
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: nightly-cartpole
data:
  # Add your modules as further keys, such as maze.py: those that the run names are shipped with it.
  galarun.yaml: |
    apiVersion: gala.dev/v1alpha1
    kind: GalaRun
    metadata:
      generateName: nightly-cartpole-
    spec:
      algorithm: GALA-PPO
      environment: {id: CartPole-v1}
      learners: 3
      totalSteps: 100000
      worker:
        gpus: 0
        resources:
          requests: {cpu: 300m, memory: 700Mi}
          limits: {memory: 1500Mi}
      storage: {uri: s3://my-bucket/nightly, secretName: gala-storage}
      evaluation: {everySteps: 50000, episodes: 10, minReturn: 400}
      runPolicy:
        activeDeadlineSeconds: 3600
        ttlSecondsAfterFinished: 604800     # removes the GalaRun after a week, but never what is in the storage
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nightly-cartpole
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0             # a low score is a result, not a failure to retry
      activeDeadlineSeconds: 4200
      template:
        spec:
          restartPolicy: Never
          serviceAccountName: gala-submit
          securityContext:
            runAsNonRoot: true
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: submit
              image: registry.invalid/gala-operator    # replace it with your operator's image
              command:
                - sh
                - -c
                - >-
                  exec python -m gala submit /etc/gala/galarun.yaml
                  --set "metadata.generateName=nightly-cartpole-$(date -u +%Y%m%d)-"
                  --wait --timeout 65m --summary-json -
              resources:
                requests: {cpu: 50m, memory: 128Mi}
                limits: {memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: run, mountPath: /etc/gala, readOnly: true}
          volumes:
            - name: run
              configMap: {name: nightly-cartpole}
