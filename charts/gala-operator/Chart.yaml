apiVersion: v2
name: gala-operator
description: Trains reinforcement-learning agents by gossip. A GalaRun becomes a ring of worker pods that never wait for each other.
type: application
# `make manifests` copies both from pyproject.toml.
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.29.0-0"
keywords: [reinforcement-learning, machine-learning, training, gossip, operator, gpu, atari]
maintainers:
  - name: The GALA authors
annotations:
  artifacthub.io/category: ai-machine-learning
  artifacthub.io/license: Apache-2.0
  artifacthub.io/operator: "true"
  artifacthub.io/operatorCapabilities: Full Lifecycle
  artifacthub.io/prerelease: "true"
  artifacthub.io/containsSecurityUpdates: "true"
  artifacthub.io/crds: |
    - kind: GalaRun
      version: v1alpha1
      name: galaruns.gala.dev
      displayName: Gossip training run
      description: A ring of actor-learners that train one policy together
  artifacthub.io/crdsExamples: |
    - apiVersion: gala.dev/v1alpha1
      kind: GalaRun
      metadata:
        name: cartpole
      spec:
        environment: {id: CartPole-v1, simulators: 8}
        learners: 3
        totalSteps: 200000
        seed: 1
        hyperparameters: {learningRate: 2.0e-2, learningRateSchedule: linear, rmsPropEpsilon: 0.1, rolloutLength: 8, discount: 0.98, gaeLambda: 0.9, entropyCoefficient: 0}
        worker: {gpus: 0}
  artifacthub.io/changes: |
    - kind: security
      description: The default images are no longer under a name that anyone can register
    - kind: security
      description: Each run gets a certificate, and its files can require a token
    - kind: added
      description: Pods on lost nodes are replaced
