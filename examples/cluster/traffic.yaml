# The traffic light of examples/traffic.py in a cluster, with each pod's SUMO servers in a sidecar.
#   gala submit examples/cluster/traffic.yaml --follow      from the repository's root, which has the module
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: traffic
spec:
  algorithm: GALA-PPO
  environment:
    id: "examples.traffic:Junction"
    simulators: 4
    independent: true
    kwargs: {ports: [8813, 8814, 8815, 8816]}   # one server for each simulator of a pod
  code:
    requirements: [traci]
  learners: 2
  totalSteps: 20000
  hyperparameters:
    learningRate: 2.0e-3
    rolloutLength: 64
    discount: 0.9
    epochs: 8
    minibatches: 2
  evaluation:
    servers: 0                # there are no spare servers, so only the final model is evaluated
    episodes: 16
    minReturn: -15            # the best fixed-time plan scores about -20
  worker:
    gpus: 0
    resources:
      requests: {cpu: 300m, memory: 700Mi}
    podTemplate:
      spec:
        initContainers:
          - name: sumo
            restartPolicy: Always               # a sidecar
            # Without an image it has the learners', and installs SUMO. With an image that has SUMO, drop two lines.
            # A server ends with its client, so it has a loop, and no TCP probe. The learner waits for it.
            command: [sh, -ec]
            args:
              - |
                pip install --quiet --no-cache-dir --upgrade --target /tmp/sumo eclipse-sumo
                export SUMO_HOME=/tmp/sumo/sumo PATH=/tmp/sumo/sumo/bin:$PATH
                netgenerate --grid --grid.number 1 --grid.attach-length 150 --tls.set A0 --no-turnarounds -o /tmp/net.xml
                for port in 8813 8814 8815 8816; do
                  while true; do sumo --net-file /tmp/net.xml --no-step-log --remote-port $port || sleep 1; done &
                done
                trap exit TERM
                wait
            resources:
              requests: {cpu: 300m, memory: 300Mi}
            startupProbe:
              exec: {command: [test, -e, /tmp/net.xml]}
              periodSeconds: 2
              failureThreshold: 300
