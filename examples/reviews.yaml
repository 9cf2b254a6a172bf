# Reinforcement learning of a language model: two learners, which exchange small adapters of it.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: reviews
spec:
  algorithm: GALA
  trainer:
    id: "examples.reviews:Reviews"
    kwargs:
      writer: distilbert/distilgpt2                                   # any causal language model of huggingface.co, or a folder
      judge: distilbert/distilbert-base-uncased-finetuned-sst-2-english
  code:
    requirements: ["transformers>=4.56", "peft>=0.17"]   # gala run and pods install those that they lack
  learners: 2
  totalSteps: 1000             # the trainer defines a step: here, one text
  evaluation: {everySteps: 500}
  worker: {gpus: 0}
