# Checks that GALA works on a cluster's GPU, and prints a block for a bug report. It needs no operator.
# Name your worker image below, and then:
#   kubectl apply -f examples/cluster/gpu-check.yaml
#   kubectl logs --follow --pod-running-timeout=10m job/gala-gpu-check
# If the container is still being created, repeat the second command. To run the check again, delete the Job first.
apiVersion: batch/v1
kind: Job
metadata:
  name: gala-gpu-check
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 1800     # also ends the wait in a cluster that has no free GPU
  template:
    spec:
      restartPolicy: Never
      # runtimeClassName: nvidia  # some clusters need it
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: check
          image: registry.invalid/gala-worker    # replace it with your worker image
          command: [python, -m, gala_worker.gpu_check]
          resources:
            requests: {cpu: 3, memory: 8Gi}      # three processes use the GPU: two learners and the check
            limits: {memory: 12Gi, nvidia.com/gpu: 1}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
