# Written instructions, from examples/instructions.py: a pretrained encoder carries over to wordings it never trained on.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: instructions
spec:
  algorithm: GALA-PPO
  environment:
    id: "examples.instructions:House"
    totalSimulators: 32       # divided among the learners
    wrappers:
      - id: "gala_worker.text:Tokenize"
        kwargs: {tokenizer: sentence-transformers/all-MiniLM-L6-v2, length: 12}
  policy:
    encoders:                 # frozen, and run once for each instruction; the built-in mlp learns from the features
      - id: "examples.instructions:Sentences"
        key: instruction
        kwargs:
          model: sentence-transformers/all-MiniLM-L6-v2   # a name on the Hugging Face Hub, or a folder
          pretrained: true    # false gives the control, with random weights
    normalizeObservations: false   # the features have unit length already
  code:
    requirements: ["transformers>=4.56"]   # gala run and pods install it if they lack it
  learners: 2
  totalSteps: 30000
  seed: 1
  hyperparameters: {rolloutLength: 32, learningRate: 1.0e-3, discount: 0.9}
  worker: {gpus: 0}
  evaluation:                 # the share of instructions that are followed; guessing a room gives 0.25
    kwargs: {wordings: unseen}
    episodes: 200
