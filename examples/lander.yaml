# A ring of two PPO learners lands on the moon.
# pip compiles Box2D, which needs swig and g++ (apt-get install swig g++). Pods need an image that has them, or Box2D.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: lander
spec:
  algorithm: GALA-PPO
  environment: {id: LunarLander-v3, totalSimulators: 32}
  code:
    requirements: ["gymnasium[box2d]"]   # gala run and pods install those that they lack
  learners: 2
  totalSteps: 1000000         # environment steps, summed over all learners
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 1.0e-3      # decays linearly to 0
    rolloutLength: 256        # steps of each simulator in an update
    epochs: 4                 # passes over a batch, in 32 minibatches of 256 steps
    minibatches: 32
    clipRange: 0.2
    discount: 0.999           # landing pays off hundreds of steps later; with 0.995 and 0.95 the lander only hovers
    gaeLambda: 0.98
    valueCoefficient: 0.5
    entropyCoefficient: 0.01
  worker:
    gpus: 0
  evaluation: {everySteps: 200000, episodes: 20}
