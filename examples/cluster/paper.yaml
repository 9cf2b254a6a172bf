# The GALA paper's own setting on Pong, as in examples/paper.yaml, with a pod and a GPU for each of the four learners.
# In some seeds the first layer's ReLUs die, and the return stays near -20; see benchmarks/results/paper.md.
# The reference implementation's learners share one GPU; for that, see pong.yaml.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: paper
spec:
  algorithm: GALA-A2C
  environment:
    id: ALE/Pong-v5
    preset: paper
    simulators: 16            # per learner
    kwargs: {max_num_frames_per_episode: 400000}
  learners: 4
  totalSteps: 40000000        # environment steps of all learners together
  seed: 1
  precision: float32
  topology: {type: Ring, peers: 1}
  policy: {normalizeImages: false}
  gossip:
    mixing: plain-average
  hyperparameters:
    learningRate: 1.4e-3
    learningRateSchedule: constant
    rolloutLength: 5
  worker:
    gpus: 1                   # per pod, and so per learner
  checkpoint:
    volume: {size: 10Gi}
