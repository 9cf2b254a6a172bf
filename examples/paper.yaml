# The GALA paper's own setting on Pong: 40 million steps, about 12 CPU hours.
# It is the published command of the reference implementation; benchmarks/results/paper.md lists what still differs.
# In some seeds the first layer's ReLUs die, here as in the reference, and the return stays near -20.
# The template pong learns sooner.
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
    kwargs: {max_num_frames_per_episode: 400000}   # the limit of Gym's PongNoFrameskip-v4
  learners: 4
  totalSteps: 40000000        # environment steps, summed over all learners; one step is 4 frames
  seed: 1
  precision: float32
  topology: {type: Ring, peers: 1}
  policy: {normalizeImages: false}
  gossip:
    mixing: plain-average     # the paper's Algorithm 1: no correction of late messages, no momentum, no relay
  hyperparameters:
    learningRate: 1.4e-3      # 7e-4 for 16 simulators, times the square root of 64 / 16
    learningRateSchedule: constant
    rolloutLength: 5
  worker:
    gpus: 0                   # per learner
