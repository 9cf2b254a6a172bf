# The traffic light of examples/traffic.py in a cluster, with each pod's SUMO servers in a sidecar.
#   docker build -t registry.example.com/sumo:1 - < examples/cluster/sumo.Dockerfile      and push it to your registry
#   gala submit examples/cluster/traffic.yaml --follow      from the repository's root, which has the module
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: traffic
spec:
  algorithm: GALA-PPO
  environment:
    id: "examples.traffic:Junction"
    simulators: 4             # of each learner, also after the run is scaled
    totalSimulators: 8        # of the run's batch
    independent: true
    kwargs: {ports: [8813, 8814, 8815, 8816]}   # a pod needs simulators x learnersPerPod servers
  code:
    requirements: [traci]
  learners: 2
  totalSteps: 20000
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 2.0e-3
    rolloutLength: 64         # steps of each simulator in an update
    discount: 0.9
    epochs: 8
    minibatches: 4
  checkpoint:
    volume: {size: 1Gi}
  evaluation:
    servers: 0                # there are no spare servers, so only the final model is evaluated
    episodes: 16
    minReturn: -15            # the best fixed-time plan scores about -23
  worker:
    gpus: 0
    resources:
      requests: {cpu: 300m, memory: 700Mi}
    podTemplate:
      spec:
        initContainers:
          - name: sumo
            restartPolicy: Always               # a sidecar
            image: registry.example.com/sumo:1  # from sumo.Dockerfile
            args: ["8813", "8814", "8815", "8816"]
            resources:
              requests: {cpu: 300m, memory: 300Mi}
            # No probe: a server ends with its first client. The learner waits for it.
