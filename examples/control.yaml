# GALA-MB improves on a power grid's model predictive controller, from examples/control.py, and is compared with it.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: control               # the results go to runs/control
spec:
  environment:
    id: "examples.control:Grid"
    kwargs: {max_episode_steps: 96}       # a day
    simulators: 2
    independent: true         # in a process each; they step while the learner learns
    infoKeys: [collapsed]     # these are shown for the policy and for the controller
    infoSums: [lost_energy, violations]
    controller:
      id: "examples.control:Mpc"
      correction: true        # GALA-MB learns on top of it; false only compares
  code:
    requirements: [gym-anm==2.0.1]        # gala run and pods install those that they lack
  totalSteps: 4000
  worker:
    gpus: 0
  evaluation:
    episodes: 6               # the policy and the controller play the same six days
    limits:                   # on info values, at every step
      - {key: voltage, atLeast: 0.9, atMost: 1.1}
