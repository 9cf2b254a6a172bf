# Generated from common/gala/spec/run.py by `gala crd`: edit the models, then run `make manifests`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: galaruns.gala.dev
spec:
  group: gala.dev
  names:
    kind: GalaRun
    listKind: GalaRunList
    plural: galaruns
    singular: galarun
    shortNames:
    - gr
    categories:
    - all
    - gala
  scope: Namespaced
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
      scale:
        specReplicasPath: .spec.learners
        statusReplicasPath: .status.learners
        labelSelectorPath: .status.selector
    additionalPrinterColumns:
    - name: State
      type: string
      jsonPath: .status.state
      priority: 0
      description: Pending, Starting, Running, Degraded, Suspended, Succeeded or Failed.
    - name: Ready
      type: string
      jsonPath: .status.ready
      priority: 0
      description: Ready learners out of those requested.
    - name: Steps
      type: integer
      jsonPath: .status.steps
      priority: 0
      description: Environment steps so far, summed over all learners.
    - name: Steps/s
      type: number
      jsonPath: .status.stepsPerSecond
      priority: 0
      description: Environment steps per second, summed over all learners.
    - name: Return
      type: number
      jsonPath: .status.meanReturn
      priority: 0
      description: Mean return of the latest episodes.
    - name: Environment
      type: string
      jsonPath: .spec['environment','trainer'].id
      priority: 0
      description: The environment, or else the trainer.
    - name: Verdict
      type: string
      jsonPath: .status.finalModel.controller.summary
      priority: 0
      description: The final model against the controller.
    - name: Score
      type: number
      jsonPath: .status.finalModel.meanReturn
      priority: 1
      description: Mean greedy return of the final model.
    - name: Algorithm
      type: string
      jsonPath: .status.algorithm
      priority: 1
      description: The algorithm.
    - name: Trainer
      type: string
      jsonPath: .spec.trainer.id
      priority: 1
      description: The custom trainer, if any.
    - name: Topology
      type: string
      jsonPath: .spec.topology.type
      priority: 1
      description: The gossip topology.
    - name: Message
      type: string
      jsonPath: .status.message
      priority: 1
      description: Explanation of the state.
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
      priority: 0
      description: Time since the run was created.
    schema:
      openAPIV3Schema:
        description: A training run of gossiping actor-learners.
        type: object
        required:
        - spec
        x-kubernetes-validations:
        - rule: self.metadata.name.size() <= 50 && self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
          message: 'metadata.name must have at most 50 characters: lower-case letters, digits and inner dashes, beginning
            with a letter; pods and Services are named after it (metadata.generateName: at most 45)'
        - rule: 'has(self.status) || self.spec.worker.resources.requests.all(name, !(name in self.spec.worker.resources.limits)
            || !(type(self.spec.worker.resources.requests[name]) == string ? quantity(self.spec.worker.resources.requests[name])
            : quantity(''0'').add(int(self.spec.worker.resources.requests[name]))).isGreaterThan((type(self.spec.worker.resources.limits[name])
            == string ? quantity(self.spec.worker.resources.limits[name]) : quantity(''0'').add(int(self.spec.worker.resources.limits[name])))))'
          message: must not exceed the limit of the same resource; lower the request or raise the limit
          fieldPath: .spec.worker.resources.requests
        - rule: '!has(self.status) || self.spec.worker.resources.requests.all(name, !(name in self.spec.worker.resources.limits)
            || !(type(self.spec.worker.resources.requests[name]) == string ? quantity(self.spec.worker.resources.requests[name])
            : quantity(''0'').add(int(self.spec.worker.resources.requests[name]))).isGreaterThan((type(self.spec.worker.resources.limits[name])
            == string ? quantity(self.spec.worker.resources.limits[name]) : quantity(''0'').add(int(self.spec.worker.resources.limits[name])))))
            || !(oldSelf.spec.worker.resources.requests.all(name, !(name in oldSelf.spec.worker.resources.limits) || !(type(oldSelf.spec.worker.resources.requests[name])
            == string ? quantity(oldSelf.spec.worker.resources.requests[name]) : quantity(''0'').add(int(oldSelf.spec.worker.resources.requests[name]))).isGreaterThan((type(oldSelf.spec.worker.resources.limits[name])
            == string ? quantity(oldSelf.spec.worker.resources.limits[name]) : quantity(''0'').add(int(oldSelf.spec.worker.resources.limits[name]))))))'
          message: must not exceed the limit of the same resource; lower the request or raise the limit
          fieldPath: .spec.worker.resources.requests
        - rule: 'has(self.status) || !has(self.spec.checkpoint.volume) || !has(self.spec.checkpoint.volume.size) || (type(self.spec.checkpoint.volume.size)
            == string ? quantity(self.spec.checkpoint.volume.size) : quantity(''0'').add(int(self.spec.checkpoint.volume.size))).isGreaterThan(quantity(''0''))'
          message: must be greater than 0; give a size such as 10Gi
          fieldPath: .spec.checkpoint.volume.size
        - rule: '!has(self.status) || !has(self.spec.checkpoint.volume) || !has(self.spec.checkpoint.volume.size) || (type(self.spec.checkpoint.volume.size)
            == string ? quantity(self.spec.checkpoint.volume.size) : quantity(''0'').add(int(self.spec.checkpoint.volume.size))).isGreaterThan(quantity(''0''))
            || !(!has(oldSelf.spec.checkpoint.volume) || !has(oldSelf.spec.checkpoint.volume.size) || (type(oldSelf.spec.checkpoint.volume.size)
            == string ? quantity(oldSelf.spec.checkpoint.volume.size) : quantity(''0'').add(int(oldSelf.spec.checkpoint.volume.size))).isGreaterThan(quantity(''0'')))'
          message: must be greater than 0; give a size such as 10Gi
          fieldPath: .spec.checkpoint.volume.size
        - rule: has(self.status) || self.spec.worker.nodeSelector.all(key, key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$')
            && key.indexOf('/') <= 253)
          message: must have keys such as example.com/gpu; use an optional DNS subdomain and a slash, then at most 63 letters,
            digits, inner dashes, underscores and dots
          fieldPath: .spec.worker.nodeSelector
        - rule: '!has(self.status) || self.spec.worker.nodeSelector.all(key, key.matches(''^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$'')
            && key.indexOf(''/'') <= 253) || !(oldSelf.spec.worker.nodeSelector.all(key, key.matches(''^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$'')
            && key.indexOf(''/'') <= 253))'
          message: must have keys such as example.com/gpu; use an optional DNS subdomain and a slash, then at most 63 letters,
            digits, inner dashes, underscores and dots
          fieldPath: .spec.worker.nodeSelector
        - rule: has(self.status) || !has(self.spec.worker.podTemplate) || self.spec.worker.podTemplate.metadata.labels.all(key,
            key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$')
            && key.indexOf('/') <= 253)
          message: must have keys such as example.com/gpu; use an optional DNS subdomain and a slash, then at most 63 letters,
            digits, inner dashes, underscores and dots
          fieldPath: .spec.worker.podTemplate.metadata.labels
        - rule: '!has(self.status) || !has(self.spec.worker.podTemplate) || self.spec.worker.podTemplate.metadata.labels.all(key,
            key.matches(''^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$'')
            && key.indexOf(''/'') <= 253) || !(!has(oldSelf.spec.worker.podTemplate) || oldSelf.spec.worker.podTemplate.metadata.labels.all(key,
            key.matches(''^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$'')
            && key.indexOf(''/'') <= 253))'
          message: must have keys such as example.com/gpu; use an optional DNS subdomain and a slash, then at most 63 letters,
            digits, inner dashes, underscores and dots
          fieldPath: .spec.worker.podTemplate.metadata.labels
        - rule: has(self.status) || !has(self.spec.worker.podTemplate) || self.spec.worker.podTemplate.metadata.labels.all(key,
            !key.startsWith('kueue.x-k8s.io/pod-group-') && !key.startsWith('kueue.x-k8s.io/retriable-in-group'))
          message: 'must not make the pods a Kueue pod group; remove the pod-group keys and keep kueue.x-k8s.io/queue-name:
            the operator makes the groups'
          fieldPath: .spec.worker.podTemplate.metadata.labels
        - rule: '!has(self.status) || !has(self.spec.worker.podTemplate) || self.spec.worker.podTemplate.metadata.labels.all(key,
            !key.startsWith(''kueue.x-k8s.io/pod-group-'') && !key.startsWith(''kueue.x-k8s.io/retriable-in-group'')) || !(!has(oldSelf.spec.worker.podTemplate)
            || oldSelf.spec.worker.podTemplate.metadata.labels.all(key, !key.startsWith(''kueue.x-k8s.io/pod-group-'') &&
            !key.startsWith(''kueue.x-k8s.io/retriable-in-group'')))'
          message: 'must not make the pods a Kueue pod group; remove the pod-group keys and keep kueue.x-k8s.io/queue-name:
            the operator makes the groups'
          fieldPath: .spec.worker.podTemplate.metadata.labels
        - rule: has(self.status) || !has(self.spec.worker.podTemplate) || self.spec.worker.podTemplate.metadata.annotations.all(key,
            key.lowerAscii().matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$')
            && key.indexOf('/') <= 253)
          message: must have keys such as example.com/gpu; use an optional DNS subdomain and a slash, then at most 63 letters,
            digits, inner dashes, underscores and dots
          fieldPath: .spec.worker.podTemplate.metadata.annotations
        - rule: '!has(self.status) || !has(self.spec.worker.podTemplate) || self.spec.worker.podTemplate.metadata.annotations.all(key,
            key.lowerAscii().matches(''^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$'')
            && key.indexOf(''/'') <= 253) || !(!has(oldSelf.spec.worker.podTemplate) || oldSelf.spec.worker.podTemplate.metadata.annotations.all(key,
            key.lowerAscii().matches(''^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$'')
            && key.indexOf(''/'') <= 253))'
          message: must have keys such as example.com/gpu; use an optional DNS subdomain and a slash, then at most 63 letters,
            digits, inner dashes, underscores and dots
          fieldPath: .spec.worker.podTemplate.metadata.annotations
        - rule: has(self.status) || !has(self.spec.worker.podTemplate) || self.spec.worker.podTemplate.metadata.annotations.all(key,
            !key.startsWith('kueue.x-k8s.io/pod-group-') && !key.startsWith('kueue.x-k8s.io/retriable-in-group'))
          message: 'must not make the pods a Kueue pod group; remove the pod-group keys and keep kueue.x-k8s.io/queue-name:
            the operator makes the groups'
          fieldPath: .spec.worker.podTemplate.metadata.annotations
        - rule: '!has(self.status) || !has(self.spec.worker.podTemplate) || self.spec.worker.podTemplate.metadata.annotations.all(key,
            !key.startsWith(''kueue.x-k8s.io/pod-group-'') && !key.startsWith(''kueue.x-k8s.io/retriable-in-group'')) || !(!has(oldSelf.spec.worker.podTemplate)
            || oldSelf.spec.worker.podTemplate.metadata.annotations.all(key, !key.startsWith(''kueue.x-k8s.io/pod-group-'')
            && !key.startsWith(''kueue.x-k8s.io/retriable-in-group'')))'
          message: 'must not make the pods a Kueue pod group; remove the pod-group keys and keep kueue.x-k8s.io/queue-name:
            the operator makes the groups'
          fieldPath: .spec.worker.podTemplate.metadata.annotations
        properties:
          apiVersion:
            description: Version of this schema.
            type: string
          kind:
            description: GalaRun.
            type: string
          metadata:
            type: object
          spec:
            description: The algorithm, environment and settings of the training run.
            type: object
            x-kubernetes-validations:
            - rule: has(self.environment) || has(self.trainer)
              message: 'must be set, unless spec.trainer is; name the environment, such as {id: CartPole-v1}'
              fieldPath: .environment
            - rule: '!has(self.evaluation.failIfWorse) || !self.evaluation.failIfWorse || (has(self.environment) && has(self.environment.controller)
                && !has(self.trainer))'
              message: 'needs spec.environment.controller, and no custom trainer; declare the controller to compare with,
                such as {id: zero}, or remove it'
              fieldPath: .evaluation.failIfWorse
            - rule: '!has(self.evaluation.limits) || size(self.evaluation.limits) == 0 || !has(self.trainer)'
              message: cannot be measured with a custom trainer; remove them, and check the values in the trainer's evaluate()
              fieldPath: .evaluation.limits
            - rule: 'has(self.trainer) == (has(self.algorithm) ? self.algorithm in [''GALA''] : has(self.trainer) ? true :
                false)'
              message: 'must be set for algorithm GALA, and for no other; algorithm: GALA trains with a custom class, the
                others with a policy in an environment'
              fieldPath: .trainer
            - rule: '!(self.topology.type in [''Ring'', ''Exponential'']) || !has(self.topology.peers) || self.topology.peers
                == 1 || self.topology.peers < self.learners'
              message: 'must be less than spec.learners; lower it or raise spec.learners: a learner cannot send to itself'
              fieldPath: .topology.peers
            - rule: self.topology.type != 'Exponential' || !has(self.topology.peers) || self.topology.peers == 1 || self.topology.peers
                >= self.learners || (self.topology.peers <= 10 && [1, 2, 4, 8, 16, 32, 64, 128, 256, 512][self.topology.peers
                - 1] < self.learners)
              message: must be at most log2(spec.learners), rounded up, for type Exponential; leave it unset to send to all
                ranks at distances 1, 2, 4, ...
              fieldPath: .topology.peers
            - rule: self.topology.type != 'OnePeerExponential' || !has(self.topology.peers) || self.topology.peers == 1
              message: must be 1 for type OnePeerExponential; leave it unset, or use type Exponential
              fieldPath: .topology.peers
            - rule: self.topology.type != 'Complete' || !has(self.topology.peers)
              message: 'must be unset for type Complete; remove it: every learner sends to all others; use type Ring to choose
                a number'
              fieldPath: .topology.peers
            - rule: self.runPolicy.minLearners <= self.learners
              message: 'must be at most spec.learners; lower it or raise spec.learners: the run could never have that many'
              fieldPath: .runPolicy.minLearners
            - rule: '!(has(self.algorithm) ? self.algorithm in [''A3C'', ''IMPALA''] : false) || self.learners >= 2'
              message: 'must be at least 2 for this algorithm; rank 0 is the server or learner and has no simulators: count
                it and at least one more, such as 4'
              fieldPath: .learners
            - rule: '!has(self.worker.cpuRoles) || self.worker.cpuRoles.all(role, has(self.algorithm) && self.algorithm ==
                (role == ''actor'' ? ''IMPALA'' : ''A3C''))'
              message: 'must name roles of the algorithm: actor for IMPALA, server for A3C; remove it; to train without GPUs,
                set spec.worker.gpus to 0'
              fieldPath: .worker.cpuRoles
            - rule: '!has(self.worker.cudaGraphs) || !self.worker.cudaGraphs || (self.worker.gpus > 0 && !has(self.trainer))'
              message: needs a GPU and a built-in algorithm; remove it, or set spec.worker.gpus; a custom trainer is never
                captured
              fieldPath: .worker.cudaGraphs
            - rule: '!(has(self.algorithm) ? self.algorithm in [''A2C'', ''PPO''] : false) || !has(self.gossip.tls.secretName)'
              message: 'must be unset for algorithm A2C and PPO; encrypt the network itself, or use another algorithm: torch.distributed
                has no TLS'
              fieldPath: .gossip.tls.secretName
            - rule: '!(has(self.algorithm) ? self.algorithm in [''A2C'', ''PPO''] : false) || !has(self.gossip.tls.enabled)
                || !self.gossip.tls.enabled'
              message: 'must not be true for algorithm A2C and PPO; encrypt the network itself, or use another algorithm:
                torch.distributed has no TLS'
              fieldPath: .gossip.tls.enabled
            - rule: '!(has(self.algorithm) ? self.algorithm in [''GALA-PPO'', ''PPO''] : has(self.trainer) ? false : has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network in [''auto'',
                ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? false : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? false : has(self.environment) &&
                self.environment.id != ''Blackjack'' && self.environment.id.matches(''^(ale_py:)?(ALE/.*|(Adventure|AirRaid|Alien|Amidar|Assault|Asterix|Asteroids|Atlantis|Atlantis2|Backgammon|BankHeist|BasicMath|BattleZone|BeamRider|Berzerk|Blackjack|Bowling|Boxing|Breakout|Carnival|Casino|Centipede|ChopperCommand|CrazyClimber|Crossbow|Darkchambers|Defender|DemonAttack|DonkeyKong|DoubleDunk|Earthworld|ElevatorAction|Enduro|Entombed|Et|FishingDerby|FlagCapture|Freeway|Frogger|Frostbite|Galaxian|Gopher|Gravitar|Hangman|HauntedHouse|Hero|HumanCannonball|IceHockey|Jamesbond|JourneyEscape|Kaboom|Kangaroo|KeystoneKapers|KingKong|Klax|Koolaid|Krull|KungFuMaster|LaserGates|LostLuggage|MarioBros|MiniatureGolf|MontezumaRevenge|MrDo|MsPacman|NameThisGame|Othello|Pacman|Phoenix|Pitfall|Pitfall2|Pong|Pooyan|PrivateEye|Qbert|Riverraid|RoadRunner|Robotank|Seaquest|SirLancelot|Skiing|Solaris|SpaceInvaders|SpaceWar|StarGunner|Superman|Surround|Tennis|Tetris|TicTacToe3D|TimePilot|Trondead|Turmoil|Tutankham|UpNDown|Venture|VideoCheckers|VideoChess|VideoCube|VideoPinball|WizardOfWor|WordZapper|YarsRevenge|Zaxxon)(-ram)?(NoFrameskip|Deterministic)?(-v[045])?)$'')
                ? false : true) || !has(self.environment) || !has(self.hyperparameters.rolloutLength) || !has(self.hyperparameters.minibatches)
                || self.hyperparameters.minibatches <= self.hyperparameters.rolloutLength * (has(self.environment.totalSimulators)
                ? self.environment.totalSimulators : has(self.environment.simulators) ? self.environment.simulators : 16)'
              message: 'must be at most rolloutLength x simulators, or stepsPerUpdate; lower it: a minibatch needs at least
                one step'
              fieldPath: .hyperparameters.minibatches
            - rule: '!has(self.hyperparameters.targetKl) || (has(self.algorithm) ? self.algorithm in [''GALA-PPO'', ''PPO'']
                : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? false : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? false : has(self.environment) &&
                self.environment.id != ''Blackjack'' && self.environment.id.matches(''^(ale_py:)?(ALE/.*|(Adventure|AirRaid|Alien|Amidar|Assault|Asterix|Asteroids|Atlantis|Atlantis2|Backgammon|BankHeist|BasicMath|BattleZone|BeamRider|Berzerk|Blackjack|Bowling|Boxing|Breakout|Carnival|Casino|Centipede|ChopperCommand|CrazyClimber|Crossbow|Darkchambers|Defender|DemonAttack|DonkeyKong|DoubleDunk|Earthworld|ElevatorAction|Enduro|Entombed|Et|FishingDerby|FlagCapture|Freeway|Frogger|Frostbite|Galaxian|Gopher|Gravitar|Hangman|HauntedHouse|Hero|HumanCannonball|IceHockey|Jamesbond|JourneyEscape|Kaboom|Kangaroo|KeystoneKapers|KingKong|Klax|Koolaid|Krull|KungFuMaster|LaserGates|LostLuggage|MarioBros|MiniatureGolf|MontezumaRevenge|MrDo|MsPacman|NameThisGame|Othello|Pacman|Phoenix|Pitfall|Pitfall2|Pong|Pooyan|PrivateEye|Qbert|Riverraid|RoadRunner|Robotank|Seaquest|SirLancelot|Skiing|Solaris|SpaceInvaders|SpaceWar|StarGunner|Superman|Surround|Tennis|Tetris|TicTacToe3D|TimePilot|Trondead|Turmoil|Tutankham|UpNDown|Venture|VideoCheckers|VideoChess|VideoCube|VideoPinball|WizardOfWor|WordZapper|YarsRevenge|Zaxxon)(-ram)?(NoFrameskip|Deterministic)?(-v[045])?)$'')
                ? false : true)'
              message: 'must be unset except for algorithm GALA-PPO and PPO; remove it: the other algorithms make one step
                per rollout'
              fieldPath: .hyperparameters.targetKl
            - rule: '!has(self.hyperparameters.auxiliaryCoefficient) || (has(self.algorithm) ? self.algorithm in [''GALA-PPO'',
                ''PPO''] : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? false : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? false : has(self.environment) &&
                self.environment.id != ''Blackjack'' && self.environment.id.matches(''^(ale_py:)?(ALE/.*|(Adventure|AirRaid|Alien|Amidar|Assault|Asterix|Asteroids|Atlantis|Atlantis2|Backgammon|BankHeist|BasicMath|BattleZone|BeamRider|Berzerk|Blackjack|Bowling|Boxing|Breakout|Carnival|Casino|Centipede|ChopperCommand|CrazyClimber|Crossbow|Darkchambers|Defender|DemonAttack|DonkeyKong|DoubleDunk|Earthworld|ElevatorAction|Enduro|Entombed|Et|FishingDerby|FlagCapture|Freeway|Frogger|Frostbite|Galaxian|Gopher|Gravitar|Hangman|HauntedHouse|Hero|HumanCannonball|IceHockey|Jamesbond|JourneyEscape|Kaboom|Kangaroo|KeystoneKapers|KingKong|Klax|Koolaid|Krull|KungFuMaster|LaserGates|LostLuggage|MarioBros|MiniatureGolf|MontezumaRevenge|MrDo|MsPacman|NameThisGame|Othello|Pacman|Phoenix|Pitfall|Pitfall2|Pong|Pooyan|PrivateEye|Qbert|Riverraid|RoadRunner|Robotank|Seaquest|SirLancelot|Skiing|Solaris|SpaceInvaders|SpaceWar|StarGunner|Superman|Surround|Tennis|Tetris|TicTacToe3D|TimePilot|Trondead|Turmoil|Tutankham|UpNDown|Venture|VideoCheckers|VideoChess|VideoCube|VideoPinball|WizardOfWor|WordZapper|YarsRevenge|Zaxxon)(-ram)?(NoFrameskip|Deterministic)?(-v[045])?)$'')
                ? false : true)'
              message: 'must be unset except for algorithm GALA-PPO and PPO; remove it: the other algorithms do not keep their
                observations'
              fieldPath: .hyperparameters.auxiliaryCoefficient
            - rule: '!has(self.hyperparameters.learningRateSchedule) || self.hyperparameters.learningRateSchedule != ''adaptive''
                || has(self.hyperparameters.targetKl)'
              message: must not be adaptive without hyperparameters.targetKl; set targetKl, such as 0.01
              fieldPath: .hyperparameters.learningRateSchedule
            - rule: '!has(self.hyperparameters.hindsight) || !self.hyperparameters.hindsight || !has(self.environment.controller)
                || !self.environment.controller.correction'
              message: 'must not be true with environment.controller.correction; remove one of the two: a stored step has
                the controller''s action only for its own goal'
              fieldPath: .hyperparameters.hindsight
            - rule: '!has(self.experience) || size(self.experience) == 0 || (has(self.algorithm) ? self.algorithm in [''GALA-SAC'',
                ''GALA-MB''] : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? true : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? true : false)'
              message: 'must be unset except for algorithm GALA-SAC and GALA-MB; remove it: the other algorithms learn only
                from the steps of their present policy'
              fieldPath: .experience
            - rule: '!(self.policy.recurrent) || !(has(self.algorithm) ? self.algorithm in [''GALA-SAC'', ''GALA-MB''] : has(self.trainer)
                ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? true : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? true : false)'
              message: must be false for algorithm GALA-SAC and GALA-MB; use GALA-PPO, or stack the last observations with
                the wrapper gymnasium.wrappers:FrameStackObservation
              fieldPath: .policy.recurrent
            - rule: '!(has(self.policy.memory)) || !(has(self.algorithm) ? self.algorithm in [''GALA-SAC'', ''GALA-MB''] :
                has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? true : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? true : false)'
              message: must be unset for algorithm GALA-SAC and GALA-MB; use GALA-PPO, or stack the last observations with
                the wrapper gymnasium.wrappers:FrameStackObservation
              fieldPath: .policy.memory
            - rule: '!(has(self.policy.stateDependentExploration)) || !(has(self.algorithm) ? self.algorithm in [''GALA-SAC'',
                ''GALA-MB''] : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? true : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? true : false)'
              message: 'must be unset for algorithm GALA-SAC and GALA-MB; remove it: the policy has its own kind of noise'
              fieldPath: .policy.stateDependentExploration
            - rule: '!(has(self.policy.critic)) || !(has(self.algorithm) ? self.algorithm in [''GALA-MB''] : has(self.trainer)
                ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? true : false)'
              message: 'must be unset for algorithm GALA-MB; remove it, or use GALA-SAC: the model sees what the policy sees'
              fieldPath: .policy.critic
            - rule: '!(has(self.policy.normalizeObservations) && !self.policy.normalizeObservations) || !(has(self.algorithm)
                ? self.algorithm in [''GALA-MB''] : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller)
                && self.environment.controller.correction && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration)
                && self.policy.network in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations)
                || self.policy.normalizeObservations) ? true : false)'
              message: 'must not be false for algorithm GALA-MB; remove it, or use GALA-SAC: the model works on normalised
                observations'
              fieldPath: .policy.normalizeObservations
            - rule: '!(has(self.gossip.maxStaleness)) || !(has(self.algorithm) ? self.algorithm in [''GALA-SAC'', ''GALA-MB'']
                : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? true : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? true : false)'
              message: 'must be unset for algorithm GALA-SAC and GALA-MB; remove it, or use GALA-PPO: these learners exchange
                parameters within their updates'
              fieldPath: .gossip.maxStaleness
            - rule: '!(self.gossip.everyUpdates > 1) || !(has(self.algorithm) ? self.algorithm in [''GALA-SAC'', ''GALA-MB'']
                : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? true : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? true : false)'
              message: must be 1 for algorithm GALA-SAC and GALA-MB; remove it, and limit the traffic with gossip.maxBytesPerSecond
              fieldPath: .gossip.everyUpdates
            - rule: '!(has(self.diagnostics.everyUpdates)) || !(has(self.algorithm) ? self.algorithm in [''GALA-SAC'', ''GALA-MB'']
                : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? true : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? true : false)'
              message: 'must be unset for algorithm GALA-SAC and GALA-MB; remove it, or use GALA-PPO: these learners exchange
                parameters within their updates'
              fieldPath: .diagnostics.everyUpdates
            - rule: '!has(self.evaluation.stopAtReturn) || (has(self.evaluation.everySteps) && self.evaluation.everySteps
                > 0 && self.evaluation.everySteps < (has(self.totalSteps) ? self.totalSteps : (has(self.algorithm) ? self.algorithm
                in [''GALA-MB''] : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) &&
                self.environment.controller.correction && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration)
                && self.policy.network in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations)
                || self.policy.normalizeObservations) ? true : false) ? 10000 : 40000000))'
              message: 'must be greater than 0 and less than spec.totalSteps when evaluation.stopAtReturn is set; lower it,
                or set it if it is 0: only a periodic evaluation can end the run early'
              fieldPath: .evaluation.everySteps
            - rule: '!has(self.evaluation.patience) || (has(self.evaluation.everySteps) && self.evaluation.everySteps > 0
                && self.evaluation.everySteps < (has(self.totalSteps) ? self.totalSteps : (has(self.algorithm) ? self.algorithm
                in [''GALA-MB''] : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) &&
                self.environment.controller.correction && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration)
                && self.policy.network in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations)
                || self.policy.normalizeObservations) ? true : false) ? 10000 : 40000000))'
              message: 'must be greater than 0 and less than spec.totalSteps when evaluation.patience is set; lower it, or
                set it if it is 0: patience counts periodic evaluations'
              fieldPath: .evaluation.everySteps
            - rule: '!(has(self.algorithm) ? self.algorithm in [''A2C'', ''PPO'', ''IMPALA''] : false) || self.runPolicy.suspend
                || oldSelf.runPolicy.suspend || (self.hyperparameters == oldSelf.hyperparameters && self.precision == oldSelf.precision)'
              message: 'all workers of A2C, PPO, IMPALA must have the same hyperparameters and precision: set runPolicy.suspend,
                wait until the run is Suspended, change them, and resume it'
            - rule: 'has(self.algorithm) && has(oldSelf.algorithm) || (has(self.algorithm) ? self.algorithm in [''GALA-A2C'']
                : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller) && self.environment.controller.correction
                && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network
                in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? false : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? false : has(self.environment) &&
                self.environment.id != ''Blackjack'' && self.environment.id.matches(''^(ale_py:)?(ALE/.*|(Adventure|AirRaid|Alien|Amidar|Assault|Asterix|Asteroids|Atlantis|Atlantis2|Backgammon|BankHeist|BasicMath|BattleZone|BeamRider|Berzerk|Blackjack|Bowling|Boxing|Breakout|Carnival|Casino|Centipede|ChopperCommand|CrazyClimber|Crossbow|Darkchambers|Defender|DemonAttack|DonkeyKong|DoubleDunk|Earthworld|ElevatorAction|Enduro|Entombed|Et|FishingDerby|FlagCapture|Freeway|Frogger|Frostbite|Galaxian|Gopher|Gravitar|Hangman|HauntedHouse|Hero|HumanCannonball|IceHockey|Jamesbond|JourneyEscape|Kaboom|Kangaroo|KeystoneKapers|KingKong|Klax|Koolaid|Krull|KungFuMaster|LaserGates|LostLuggage|MarioBros|MiniatureGolf|MontezumaRevenge|MrDo|MsPacman|NameThisGame|Othello|Pacman|Phoenix|Pitfall|Pitfall2|Pong|Pooyan|PrivateEye|Qbert|Riverraid|RoadRunner|Robotank|Seaquest|SirLancelot|Skiing|Solaris|SpaceInvaders|SpaceWar|StarGunner|Superman|Surround|Tennis|Tetris|TicTacToe3D|TimePilot|Trondead|Turmoil|Tutankham|UpNDown|Venture|VideoCheckers|VideoChess|VideoCube|VideoPinball|WizardOfWor|WordZapper|YarsRevenge|Zaxxon)(-ram)?(NoFrameskip|Deterministic)?(-v[045])?)$'')
                ? true : false) == (has(oldSelf.algorithm) ? oldSelf.algorithm in [''GALA-A2C''] : has(oldSelf.trainer) ?
                false : has(oldSelf.environment) && has(oldSelf.environment.controller) && oldSelf.environment.controller.correction
                && !oldSelf.policy.recurrent && !has(oldSelf.policy.memory) && !has(oldSelf.policy.stateDependentExploration)
                && oldSelf.policy.network in [''auto'', ''mlp''] && !has(oldSelf.policy.critic) && (!has(oldSelf.policy.normalizeObservations)
                || oldSelf.policy.normalizeObservations) ? false : (has(oldSelf.experience) && size(oldSelf.experience) >
                0) || (has(oldSelf.hyperparameters.hindsight) && oldSelf.hyperparameters.hindsight) || has(oldSelf.hyperparameters.bufferSteps)
                || has(oldSelf.hyperparameters.gradientStepsPerStep) || has(oldSelf.environment) && has(oldSelf.environment.controller)
                && oldSelf.environment.controller.correction && !oldSelf.policy.recurrent && !has(oldSelf.policy.memory) &&
                !has(oldSelf.policy.stateDependentExploration) ? false : has(oldSelf.environment) && oldSelf.environment.id
                != ''Blackjack'' && oldSelf.environment.id.matches(''^(ale_py:)?(ALE/.*|(Adventure|AirRaid|Alien|Amidar|Assault|Asterix|Asteroids|Atlantis|Atlantis2|Backgammon|BankHeist|BasicMath|BattleZone|BeamRider|Berzerk|Blackjack|Bowling|Boxing|Breakout|Carnival|Casino|Centipede|ChopperCommand|CrazyClimber|Crossbow|Darkchambers|Defender|DemonAttack|DonkeyKong|DoubleDunk|Earthworld|ElevatorAction|Enduro|Entombed|Et|FishingDerby|FlagCapture|Freeway|Frogger|Frostbite|Galaxian|Gopher|Gravitar|Hangman|HauntedHouse|Hero|HumanCannonball|IceHockey|Jamesbond|JourneyEscape|Kaboom|Kangaroo|KeystoneKapers|KingKong|Klax|Koolaid|Krull|KungFuMaster|LaserGates|LostLuggage|MarioBros|MiniatureGolf|MontezumaRevenge|MrDo|MsPacman|NameThisGame|Othello|Pacman|Phoenix|Pitfall|Pitfall2|Pong|Pooyan|PrivateEye|Qbert|Riverraid|RoadRunner|Robotank|Seaquest|SirLancelot|Skiing|Solaris|SpaceInvaders|SpaceWar|StarGunner|Superman|Surround|Tennis|Tetris|TicTacToe3D|TimePilot|Trondead|Turmoil|Tutankham|UpNDown|Venture|VideoCheckers|VideoChess|VideoCube|VideoPinball|WizardOfWor|WordZapper|YarsRevenge|Zaxxon)(-ram)?(NoFrameskip|Deterministic)?(-v[045])?)$'')
                ? true : false) && (has(self.algorithm) ? self.algorithm in [''GALA-PPO''] : has(self.trainer) ? false : has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network in [''auto'',
                ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? false : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? false : has(self.environment) &&
                self.environment.id != ''Blackjack'' && self.environment.id.matches(''^(ale_py:)?(ALE/.*|(Adventure|AirRaid|Alien|Amidar|Assault|Asterix|Asteroids|Atlantis|Atlantis2|Backgammon|BankHeist|BasicMath|BattleZone|BeamRider|Berzerk|Blackjack|Bowling|Boxing|Breakout|Carnival|Casino|Centipede|ChopperCommand|CrazyClimber|Crossbow|Darkchambers|Defender|DemonAttack|DonkeyKong|DoubleDunk|Earthworld|ElevatorAction|Enduro|Entombed|Et|FishingDerby|FlagCapture|Freeway|Frogger|Frostbite|Galaxian|Gopher|Gravitar|Hangman|HauntedHouse|Hero|HumanCannonball|IceHockey|Jamesbond|JourneyEscape|Kaboom|Kangaroo|KeystoneKapers|KingKong|Klax|Koolaid|Krull|KungFuMaster|LaserGates|LostLuggage|MarioBros|MiniatureGolf|MontezumaRevenge|MrDo|MsPacman|NameThisGame|Othello|Pacman|Phoenix|Pitfall|Pitfall2|Pong|Pooyan|PrivateEye|Qbert|Riverraid|RoadRunner|Robotank|Seaquest|SirLancelot|Skiing|Solaris|SpaceInvaders|SpaceWar|StarGunner|Superman|Surround|Tennis|Tetris|TicTacToe3D|TimePilot|Trondead|Turmoil|Tutankham|UpNDown|Venture|VideoCheckers|VideoChess|VideoCube|VideoPinball|WizardOfWor|WordZapper|YarsRevenge|Zaxxon)(-ram)?(NoFrameskip|Deterministic)?(-v[045])?)$'')
                ? false : true) == (has(oldSelf.algorithm) ? oldSelf.algorithm in [''GALA-PPO''] : has(oldSelf.trainer) ?
                false : has(oldSelf.environment) && has(oldSelf.environment.controller) && oldSelf.environment.controller.correction
                && !oldSelf.policy.recurrent && !has(oldSelf.policy.memory) && !has(oldSelf.policy.stateDependentExploration)
                && oldSelf.policy.network in [''auto'', ''mlp''] && !has(oldSelf.policy.critic) && (!has(oldSelf.policy.normalizeObservations)
                || oldSelf.policy.normalizeObservations) ? false : (has(oldSelf.experience) && size(oldSelf.experience) >
                0) || (has(oldSelf.hyperparameters.hindsight) && oldSelf.hyperparameters.hindsight) || has(oldSelf.hyperparameters.bufferSteps)
                || has(oldSelf.hyperparameters.gradientStepsPerStep) || has(oldSelf.environment) && has(oldSelf.environment.controller)
                && oldSelf.environment.controller.correction && !oldSelf.policy.recurrent && !has(oldSelf.policy.memory) &&
                !has(oldSelf.policy.stateDependentExploration) ? false : has(oldSelf.environment) && oldSelf.environment.id
                != ''Blackjack'' && oldSelf.environment.id.matches(''^(ale_py:)?(ALE/.*|(Adventure|AirRaid|Alien|Amidar|Assault|Asterix|Asteroids|Atlantis|Atlantis2|Backgammon|BankHeist|BasicMath|BattleZone|BeamRider|Berzerk|Blackjack|Bowling|Boxing|Breakout|Carnival|Casino|Centipede|ChopperCommand|CrazyClimber|Crossbow|Darkchambers|Defender|DemonAttack|DonkeyKong|DoubleDunk|Earthworld|ElevatorAction|Enduro|Entombed|Et|FishingDerby|FlagCapture|Freeway|Frogger|Frostbite|Galaxian|Gopher|Gravitar|Hangman|HauntedHouse|Hero|HumanCannonball|IceHockey|Jamesbond|JourneyEscape|Kaboom|Kangaroo|KeystoneKapers|KingKong|Klax|Koolaid|Krull|KungFuMaster|LaserGates|LostLuggage|MarioBros|MiniatureGolf|MontezumaRevenge|MrDo|MsPacman|NameThisGame|Othello|Pacman|Phoenix|Pitfall|Pitfall2|Pong|Pooyan|PrivateEye|Qbert|Riverraid|RoadRunner|Robotank|Seaquest|SirLancelot|Skiing|Solaris|SpaceInvaders|SpaceWar|StarGunner|Superman|Surround|Tennis|Tetris|TicTacToe3D|TimePilot|Trondead|Turmoil|Tutankham|UpNDown|Venture|VideoCheckers|VideoChess|VideoCube|VideoPinball|WizardOfWor|WordZapper|YarsRevenge|Zaxxon)(-ram)?(NoFrameskip|Deterministic)?(-v[045])?)$'')
                ? false : true) && (has(self.algorithm) ? self.algorithm in [''GALA-SAC''] : has(self.trainer) ? false : has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) && self.policy.network in [''auto'',
                ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations) || self.policy.normalizeObservations)
                ? false : (has(self.experience) && size(self.experience) > 0) || (has(self.hyperparameters.hindsight) && self.hyperparameters.hindsight)
                || has(self.hyperparameters.bufferSteps) || has(self.hyperparameters.gradientStepsPerStep) || has(self.environment)
                && has(self.environment.controller) && self.environment.controller.correction && !self.policy.recurrent &&
                !has(self.policy.memory) && !has(self.policy.stateDependentExploration) ? true : false) == (has(oldSelf.algorithm)
                ? oldSelf.algorithm in [''GALA-SAC''] : has(oldSelf.trainer) ? false : has(oldSelf.environment) && has(oldSelf.environment.controller)
                && oldSelf.environment.controller.correction && !oldSelf.policy.recurrent && !has(oldSelf.policy.memory) &&
                !has(oldSelf.policy.stateDependentExploration) && oldSelf.policy.network in [''auto'', ''mlp''] && !has(oldSelf.policy.critic)
                && (!has(oldSelf.policy.normalizeObservations) || oldSelf.policy.normalizeObservations) ? false : (has(oldSelf.experience)
                && size(oldSelf.experience) > 0) || (has(oldSelf.hyperparameters.hindsight) && oldSelf.hyperparameters.hindsight)
                || has(oldSelf.hyperparameters.bufferSteps) || has(oldSelf.hyperparameters.gradientStepsPerStep) || has(oldSelf.environment)
                && has(oldSelf.environment.controller) && oldSelf.environment.controller.correction && !oldSelf.policy.recurrent
                && !has(oldSelf.policy.memory) && !has(oldSelf.policy.stateDependentExploration) ? true : false) && (has(self.algorithm)
                ? self.algorithm in [''GALA-MB''] : has(self.trainer) ? false : has(self.environment) && has(self.environment.controller)
                && self.environment.controller.correction && !self.policy.recurrent && !has(self.policy.memory) && !has(self.policy.stateDependentExploration)
                && self.policy.network in [''auto'', ''mlp''] && !has(self.policy.critic) && (!has(self.policy.normalizeObservations)
                || self.policy.normalizeObservations) ? true : false) == (has(oldSelf.algorithm) ? oldSelf.algorithm in [''GALA-MB'']
                : has(oldSelf.trainer) ? false : has(oldSelf.environment) && has(oldSelf.environment.controller) && oldSelf.environment.controller.correction
                && !oldSelf.policy.recurrent && !has(oldSelf.policy.memory) && !has(oldSelf.policy.stateDependentExploration)
                && oldSelf.policy.network in [''auto'', ''mlp''] && !has(oldSelf.policy.critic) && (!has(oldSelf.policy.normalizeObservations)
                || oldSelf.policy.normalizeObservations) ? true : false) && (has(self.algorithm) ? self.algorithm in [''GALA'']
                : has(self.trainer) ? true : false) == (has(oldSelf.algorithm) ? oldSelf.algorithm in [''GALA''] : has(oldSelf.trainer)
                ? true : false)'
              message: 'is immutable, also where other fields choose it: make a new run with another name to change it'
              fieldPath: .algorithm
            - rule: has(self.environment) == has(oldSelf.environment)
              message: 'environment is immutable: make a new run with another name to change it'
              fieldPath: .environment
            - rule: '(has(self.worker.learnersPerPod) ? self.worker.learnersPerPod : 1) == (has(oldSelf.worker.learnersPerPod)
                ? oldSelf.worker.learnersPerPod : 1)'
              message: 'is immutable: make a new run with another name to change it'
              fieldPath: .worker.learnersPerPod
            - rule: has(self.storage) == has(oldSelf.storage)
              message: 'is immutable, so it cannot be added or removed: make a new run with another name to change it'
              fieldPath: .storage
            properties:
              algorithm:
                description: 'GALA-A2C, GALA-PPO: learners gossip their parameters. GALA-SAC: the same with a replay buffer,
                  for bounded continuous actions. GALA-MB: like GALA-SAC, through a learned model of the simulator, for observations
                  without images. GALA: the same with a custom trainer. A2C, PPO: learners average their gradients at every
                  step. A3C: rank 0 is a parameter server that the others push gradients to. IMPALA: rank 0 learns from the
                  rollouts of the others, its actors. Unset = GALA with a trainer; for a correction, the first of GALA-MB,
                  GALA-SAC and GALA-PPO that can train its policy; GALA-SAC with experience, hindsight, bufferSteps or gradientStepsPerStep;
                  GALA-A2C for Atari; otherwise GALA-PPO.'
                type: string
                enum:
                - GALA-A2C
                - GALA-PPO
                - GALA-SAC
                - GALA-MB
                - GALA
                - A2C
                - PPO
                - A3C
                - IMPALA
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: 'is immutable: make a new run with another name to change it; policy.pretrained starts it from
                    this one''s model'
              environment:
                description: The Gymnasium environment to train in. Optional with a custom trainer.
                type: object
                required:
                - id
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: 'is immutable: make a new run with another name to change it; policy.pretrained starts it from
                    this one''s model'
                properties:
                  id:
                    description: A Gymnasium id, such as ALE/Pong-v5, PongNoFrameskip-v4 or CartPole-v1; without its version,
                      the latest. package.module:Name-v0 imports the module first. package.module:name is an environment class,
                      or a function that returns an environment, and needs no registration. It may also be a batched environment
                      or PettingZoo's ParallelEnv.
                    type: string
                    maxLength: 253
                    minLength: 1
                    pattern: ^([A-Za-z_][A-Za-z0-9_.]*:)?([A-Za-z0-9_:-]+/)?[A-Za-z0-9_:.-]+$
                  simulators:
                    description: Copies of the environment that each learner has. Unset = its part of totalSimulators, if
                      the run has that; otherwise 16, and 1 with GALA-MB.
                    type: integer
                    minimum: 1
                    maximum: 65536
                  totalSimulators:
                    description: Copies of the environment that the learners divide among them when the run starts, rounded
                      up. PPO's batch is made for this number. Unset = 16 with GALA-PPO and PPO, unless simulators is set,
                      or the task is an Atari game without stepsPerUpdate.
                    type: integer
                    minimum: 1
                    maximum: 65536
                  independent:
                    description: 'GALA-PPO, GALA-SAC, GALA-MB: the simulators step in worker processes, each as soon as it
                      has its action, and the learner learns meanwhile. false = all step together. PPO needs the rolling window
                      for it. Unset = true for a new run of several learners with kwargs.vectorization_mode async, and for
                      GALA-SAC and GALA-MB with processes.'
                    type: boolean
                  processes:
                    description: Worker processes over which each learner's simulators are spread, at most one for each. Unset
                      = one for each simulator with kwargs.vectorization_mode async; the same, but at most 64 and 1 for a
                      batched environment, if independent is true; and otherwise none.
                    type: integer
                    minimum: 1
                    maximum: 65536
                  threadsPerProcess:
                    description: Compute threads of torch, BLAS and OpenMP in each worker process. Unset = as OMP_NUM_THREADS
                      or a BLAS library's variable says, if you have set one, and otherwise 1.
                    type: integer
                    minimum: 1
                    maximum: 1024
                  preset:
                    description: 'Atari protocol. paper: up to 30 no-ops, losing a life ends an episode for the learner, no
                      sticky actions, minimal action set. modern: sticky actions with probability 0.25, no life-loss signal,
                      full action set (Machado et al. 2018). Ignored by other environments.'
                    type: string
                    default: paper
                    enum:
                    - paper
                    - modern
                  kwargs:
                    description: Keyword arguments for the environment's constructor.
                    type: object
                    default: {}
                    maxProperties: 64
                    additionalProperties:
                      description: One entry.
                      nullable: true
                      x-kubernetes-preserve-unknown-fields: true
                  wrappers:
                    description: Wrappers around each simulator, innermost first.
                    type: array
                    items:
                      description: A Gymnasium wrapper.
                      type: object
                      required:
                      - id
                      properties:
                        id:
                          description: package.module:name of a wrapper class, or of a function that takes an environment
                            and returns one. A name alone, such as TimeLimit, is one of gymnasium.wrappers.
                          type: string
                          maxLength: 253
                          pattern: ^([A-Za-z_][A-Za-z0-9_.]*[:.])?[A-Za-z_][A-Za-z0-9_]*$
                        kwargs:
                          description: Keyword arguments for the wrapper, after the environment.
                          type: object
                          default: {}
                          maxProperties: 64
                          additionalProperties:
                            description: One entry.
                            nullable: true
                            x-kubernetes-preserve-unknown-fields: true
                    maxItems: 16
                  controller:
                    description: Your existing controller, outside all wrappers. The final model is compared with it on the
                      same episodes, and may learn a correction on top of it.
                    type: object
                    required:
                    - id
                    properties:
                      id:
                        description: zero, random, or package.module:name of a function of the observation, or of a class
                          whose instances are called with it. Either gets the simulator if it has a parameter env. A class
                          is constructed for each episode, unless it has a method reset. Its method on_applied is told each
                          action that was applied.
                        type: string
                        maxLength: 253
                        pattern: ^(zero|random|[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*)$
                      kwargs:
                        description: Keyword arguments for the function or the constructor.
                        type: object
                        default: {}
                        maxProperties: 64
                        additionalProperties:
                          description: One entry.
                          nullable: true
                          x-kubernetes-preserve-unknown-fields: true
                      correction:
                        description: The policy sees the controller's action, and learns a correction to it. It needs bounded
                          Box actions. false = the controller is only scored beside the final model.
                        type: boolean
                        default: false
                      reach:
                        description: The largest correction, as a share of the range of each action.
                        type: number
                        default: 0.5
                        minimum: 0
                        maximum: 1
                        exclusiveMinimum: true
                  infoKeys:
                    description: Names of numbers in the `info` of an episode's last step. Their means appear in the metrics,
                      TensorBoard, evaluations and the report. is_success is always recorded. a/b is the entry b of the dictionary
                      a, and the name of a dictionary stands for all numbers in it.
                    type: array
                    items:
                      description: One entry.
                      type: string
                      maxLength: 64
                      minLength: 1
                    maxItems: 16
                  infoSums:
                    description: Like infoKeys, but each number is summed over an episode's steps and reported as NAME/sum.
                    type: array
                    items:
                      description: One entry.
                      type: string
                      maxLength: 64
                      minLength: 1
                    maxItems: 16
                  infoMeans:
                    description: Like infoKeys, but each number is averaged over the steps that have it and reported as NAME/mean.
                    type: array
                    items:
                      description: One entry.
                      type: string
                      maxLength: 64
                      minLength: 1
                    maxItems: 16
              trainer:
                description: The custom trainer of algorithm GALA, which replaces the built-in policy and training loop.
                type: object
                required:
                - id
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: 'is immutable: make a new run with another name to change it; policy.pretrained starts it from
                    this one''s model'
                properties:
                  id:
                    description: package.module:name of a class that trains a torch module.
                    type: string
                    maxLength: 253
                    pattern: ^[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*$
                  kwargs:
                    description: Keyword arguments for the trainer's constructor.
                    type: object
                    default: {}
                    maxProperties: 64
                    additionalProperties:
                      description: One entry.
                      nullable: true
                      x-kubernetes-preserve-unknown-fields: true
              learners:
                description: 'Number of workers: the actor-learners in the ring. For A3C and IMPALA it includes rank 0, the
                  server or learner, so a cluster needs it set, and `gala run` takes 4. It is the scale subresource and may
                  change while the run is active.'
                type: integer
                default: 1
                minimum: 1
                maximum: 1024
              totalSteps:
                description: Environment steps, summed over all learners, after which the run ends. An Atari step is 4 frames.
                  Unset = 40,000,000; with GALA-MB, 10,000.
                type: integer
                minimum: 1
                maximum: 1000000000000000
              seed:
                description: Seed of the initial parameters (the same for all learners) and of the simulators. The acting
                  ranks of A3C and IMPALA use another part of their seed range at every start.
                type: integer
                default: 1
                minimum: 0
                maximum: 2147483647
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: 'is immutable: make a new run with another name to change it; policy.pretrained starts it from
                    this one''s model'
              topology:
                description: The graph along which learners send parameters.
                type: object
                default:
                  type: Ring
                properties:
                  type:
                    description: 'Ring: to the next ranks. Exponential: to the ranks at distances 1, 2, 4, ... OnePeerExponential:
                      to one of those in turn. Complete: to all other ranks.'
                    type: string
                    default: Ring
                    enum:
                    - Ring
                    - Exponential
                    - OnePeerExponential
                    - Complete
                    x-kubernetes-validations:
                    - rule: self == oldSelf
                      message: 'is immutable: make a new run with another name to change it; policy.pretrained starts it from
                        this one''s model'
                  peers:
                    description: 'Number of out-peers of each learner. Unset = the type''s default: 1 for Ring and OnePeerExponential,
                      all possible ones for Exponential and Complete.'
                    type: integer
                    minimum: 1
                    maximum: 1023
              gossip:
                description: Settings of the parameter exchange between learners.
                type: object
                default:
                  everyUpdates: 1
                  precision: float32
                  mixing: average
                  peerTimeoutSeconds: 30.0
                  tls: {}
                x-kubernetes-validations:
                - rule: '!has(self.maxStaleness) || self.maxStaleness >= self.everyUpdates - 1'
                  message: 'must be at least everyUpdates - 1; raise it or lower everyUpdates: a learner makes everyUpdates
                    - 1 updates between two exchanges'
                  fieldPath: .maxStaleness
                properties:
                  everyUpdates:
                    description: Number of a learner's updates between two exchanges (send and mix).
                    type: integer
                    default: 1
                    minimum: 1
                    maximum: 10000
                  maxStaleness:
                    description: Updates that a learner may make without mixing. Beyond that, it waits at its next exchange
                      for its live in-peers. 0 = synchronous gossip, unset = never wait.
                    type: integer
                    minimum: 0
                    maximum: 1000000
                  precision:
                    description: 'Number format on the wire, the same for all learners; bfloat16 halves the traffic. With
                      normalised observations float32 is always used: 8 significant bits are too few for their statistics.'
                    type: string
                    default: float32
                    enum:
                    - float32
                    - bfloat16
                    x-kubernetes-validations:
                    - rule: self == oldSelf
                      message: 'is immutable: make a new run with another name to change it; policy.pretrained starts it from
                        this one''s model'
                  mixing:
                    description: 'average: the mean of local and received parameters; a late message contributes its difference
                      from the learner''s parameters at the time it was sent. plain-average: the mean, without that correction.
                      push-sum: every message carries a weight, which preserves the mean over all learners despite late or
                      lost messages and uneven speeds.'
                    type: string
                    default: average
                    enum:
                    - average
                    - plain-average
                    - push-sum
                    x-kubernetes-validations:
                    - rule: self == oldSelf
                      message: 'is immutable: make a new run with another name to change it; policy.pretrained starts it from
                        this one''s model'
                  relay:
                    description: Whether a slow or waiting learner forwards the ring's messages, and so does not hold the
                      others back. true also says that all learners' data are alike, so that its own may have little weight.
                      Unset = on, except with a custom trainer or GALA-SAC.
                    type: boolean
                  maxBytesPerSecond:
                    description: Limit on the bytes that a learner sends, on average; it leaves out messages to keep it. No
                      effect with maxStaleness. Unset = 500000 in a cluster, but never fewer than one exchange per update,
                      or four with a rolling window; with GALA-SAC 2000000, and one in 64 gradient steps.
                    type: integer
                    minimum: 1
                    maximum: 1000000000000
                  peerTimeoutSeconds:
                    description: Seconds without a message after which a neighbour is considered dead and the ring bypasses
                      it.
                    type: number
                    default: 30.0
                    minimum: 1
                    maximum: 3600
                  tls:
                    description: Encryption between learners in a cluster; `gala run` ignores it.
                    type: object
                    default: {}
                    x-kubernetes-validations:
                    - rule: '!has(self.enabled) || self.enabled || !has(self.secretName)'
                      message: must not be false if secretName is set; remove one of the two
                      fieldPath: .enabled
                    - rule: self == oldSelf
                      message: 'is immutable: make a new run with another name to change it; policy.pretrained starts it from
                        this one''s model'
                    properties:
                      enabled:
                        description: Whether learners use mutual TLS; false leaves encryption to a service mesh. Unset = true,
                          unless the algorithm has no TLS or the operator's chart switches it off.
                        type: boolean
                      secretName:
                        description: Secret with ca.crt, tls.crt and tls.key, in the run's namespace. Learners then always
                          use mutual TLS. Unset = the operator makes a certificate for the run.
                        type: string
                        maxLength: 253
                        minLength: 1
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
              hyperparameters:
                description: Training hyperparameters.
                type: object
                default:
                  discount: 0.99
                  rmsPropDecay: 0.99
                  clipRangeSchedule: constant
                  normalizeAdvantages: true
                  adamEpsilon: 1.0e-05
                  batchRollouts: 32
                  vtraceRhoClip: 1.0
                  vtraceCClip: 1.0
                properties:
                  learningRate:
                    description: 'Step size of the optimiser; 0.0015 for a correction by GALA-MB. Default: 0.0007; GALA-PPO
                      0.00025, GALA-SAC 0.003, GALA-MB 0.0005, PPO 0.00025, IMPALA 0.0006, GALA-PPO and PPO without images
                      0.0003.'
                    type: number
                    minimum: 0
                    maximum: 1
                    exclusiveMinimum: true
                  learningRateSchedule:
                    description: 'constant; linear from learningRate to 0 at totalSteps; settling, which is constant for half
                      of totalSteps and then linear; or adaptive, which keeps PPO''s KL near targetKl. Default: constant;
                      GALA-PPO linear, GALA-SAC settling, PPO linear, A3C linear, IMPALA linear.'
                    type: string
                    enum:
                    - constant
                    - linear
                    - settling
                    - adaptive
                  stepsPerUpdate:
                    description: 'PPO: environment steps of an update, summed over all learners; minibatches also counts for
                      the whole run. Each learner''s rollout, of at least 16 steps, and its minibatches follow. The batch
                      grows where shorter rollouts than one learner''s could lose late rewards. No effect if rolloutLength
                      is set. Unset = 128 for each of environment.totalSimulators; on Atari, the batch grows with the learners.'
                    type: integer
                    minimum: 1
                    maximum: 2147483647
                  rolloutLength:
                    description: 'Steps of each simulator per update; with A2C, the n of the n-step return. Default: 5; GALA-PPO
                      128, GALA-SAC 8, GALA-MB 8, PPO 128, IMPALA 20.'
                    type: integer
                    minimum: 1
                    maximum: 16384
                  discount:
                    description: Discount factor (gamma) per step.
                    type: number
                    default: 0.99
                    minimum: 0
                    maximum: 1
                  gaeLambda:
                    description: 'Lambda of generalised advantage estimation; unset = n-step returns. IMPALA: lambda of V-trace.
                      Default: unset; GALA-PPO 0.95, PPO 0.95.'
                    type: number
                    minimum: 0
                    maximum: 1
                  entropyCoefficient:
                    description: 'Weight of the entropy bonus in the loss. Default: 0.01; GALA-PPO and PPO without images
                      0.0.'
                    type: number
                    minimum: 0
                    maximum: 10
                  entropyCoefficientSchedule:
                    description: constant, or linear from entropyCoefficient to 0 at totalSteps. Unset = constant.
                    type: string
                    enum:
                    - constant
                    - linear
                  valueCoefficient:
                    description: 'Weight of the value loss, which is the squared error, without a factor of one half. Default:
                      0.5; GALA-PPO 0.25, PPO 0.25, IMPALA 0.25, GALA-PPO and PPO without images 0.5.'
                    type: number
                    minimum: 0
                    maximum: 100
                  auxiliaryCoefficient:
                    description: 'PPO: weight of the loss that a custom network''s method auxiliary_loss returns. Unset =
                      none.'
                    type: number
                    minimum: 0
                    maximum: 1000000
                  lossReduction:
                    description: 'Reduction of the loss over the steps of an update: mean or sum. Default: mean; A3C sum,
                      IMPALA sum.'
                    type: string
                    enum:
                    - mean
                    - sum
                  maxGradientNorm:
                    description: 'The gradient''s 2-norm is clipped to this, or to a multiple where large rewards are rare.
                      Without a correction, GALA-MB''s default is 1. Default: 0.5; GALA-SAC 100.0, GALA-MB 0.001, A3C 40.0,
                      IMPALA 40.0.'
                    type: number
                    minimum: 0
                    maximum: 1000000
                    exclusiveMinimum: true
                  rmsPropDecay:
                    description: Decay of RMSprop's running mean of squared gradients.
                    type: number
                    default: 0.99
                    minimum: 0
                    maximum: 1
                    exclusiveMaximum: true
                  rmsPropEpsilon:
                    description: 'Added to the square root in RMSprop''s denominator (torch''s form, not TensorFlow''s). Default:
                      1e-05; A3C 0.0008, IMPALA 0.01.'
                    type: number
                    minimum: 0
                    maximum: 1
                    exclusiveMinimum: true
                  momentumWeight:
                    description: 'Gossip: a moving average of a learner''s updates makes it move 1 + this times as far, so
                      that more learners learn sooner. 0 = none. Unset = the square root of spec.learners (at most 8, or 4
                      with GALA-PPO) minus 1, but none for a custom trainer, for GALA-PPO on images or with a rolling window,
                      with gossip.mixing plain-average or in a run that began without.'
                    type: number
                    minimum: 0
                    maximum: 100
                  rewardClipping:
                    description: Clip rewards to [-1, 1]. Unset = on for Atari games, off elsewhere. Scores are raw.
                    type: boolean
                  rewardRange:
                    description: Clip rewards to this range before they are normalised, against a simulation that diverges.
                      With GALA-SAC it also covers stored and recorded steps. Scores are raw. Unset = no bounds.
                    type: object
                    required:
                    - min
                    - max
                    x-kubernetes-validations:
                    - rule: self.min < self.max
                      message: must be less than max; give the lowest and the highest reward that a sound simulation returns
                      fieldPath: .min
                    properties:
                      min:
                        description: A lower reward counts as this.
                        type: number
                        minimum: -1000000000000000
                        maximum: 1000000000000000
                      max:
                        description: A higher reward counts as this.
                        type: number
                        minimum: -1000000000000000
                        maximum: 1000000000000000
                  normalizeRewards:
                    description: Divide rewards by the running standard deviation of the discounted return. Unset = on unless
                      they are clipped, because large returns can prevent learning. Scores are raw.
                    type: boolean
                  epochs:
                    description: 'PPO: passes over each rollout, and so the uses of each step. Default: 4; GALA-PPO and PPO
                      without images 10.'
                    type: integer
                    minimum: 1
                    maximum: 1000
                  minibatches:
                    description: 'PPO: minibatches per epoch, with one optimiser step each. The default is lowered, to 4 at
                      least, where it would leave fewer than 64 steps in each, and is 4 for a policy with memory. Default:
                      4; GALA-PPO and PPO without images 32.'
                    type: integer
                    minimum: 1
                    maximum: 65536
                  clipRange:
                    description: 'PPO: the probability ratio is clipped to 1 plus or minus this. Default: 0.1; GALA-PPO and
                      PPO without images 0.2.'
                    type: number
                    minimum: 0
                    maximum: 1
                    exclusiveMinimum: true
                  clipRangeSchedule:
                    description: 'PPO: constant, or linear from clipRange to 0 at totalSteps.'
                    type: string
                    default: constant
                    enum:
                    - constant
                    - linear
                  valueClipRange:
                    description: 'PPO: the value loss uses predictions clipped to those from acting plus or minus this, in
                      units of the normalised rewards. Unset = no clipping.'
                    type: number
                    minimum: 0
                    maximum: 1000000
                    exclusiveMinimum: true
                  rollingWindow:
                    description: 'GALA-PPO: several learners learn from their last rolloutLength steps while they act, and
                      exchange every few optimiser steps. false = learn from whole rollouts and exchange after each. Unset
                      = true, except in a run that began without, and for images in lockstep with a batch for each learner.
                      A run with momentumWeight, maxStaleness, everyUpdates above 1 or diagnostics needs whole rollouts.'
                    type: boolean
                  targetKl:
                    description: 'PPO: an update ends early once a minibatch''s approximate KL divergence from the acting
                      policy exceeds 1.5 times this. With learningRateSchedule adaptive, the rate changes instead. Unset =
                      no target.'
                    type: number
                    minimum: 0
                    maximum: 10
                    exclusiveMinimum: true
                  recomputeAdvantages:
                    description: 'PPO: compute the advantages and returns again before each epoch, with the present critic.
                      Unset = false.'
                    type: boolean
                  normalizeAdvantages:
                    description: 'PPO: centre the advantages, and divide them by their running standard deviation.'
                    type: boolean
                    default: true
                  adamEpsilon:
                    description: 'PPO, SAC: added to the square root in Adam''s denominator.'
                    type: number
                    default: 1.0e-05
                    minimum: 0
                    maximum: 1
                    exclusiveMinimum: true
                  gradientStepsPerStep:
                    description: 'GALA-SAC, GALA-MB: gradient steps that each learner makes for each environment step of the
                      whole run. More can save environment steps, and costs time. Unset = 1; with GALA-MB, whose steps cost
                      more, 0.2.'
                    type: number
                    minimum: 0.001
                    maximum: 1000
                  minibatchSteps:
                    description: 'GALA-SAC: environment steps in a gradient step''s minibatch. GALA-MB: those in a minibatch
                      of each member of its model. Unset = 128.'
                    type: integer
                    minimum: 2
                    maximum: 65536
                  bufferSteps:
                    description: 'GALA-SAC, GALA-MB: the most steps that each learner keeps in its replay buffer, in memory
                      and beside its checkpoints. Unset = 1,000,000.'
                    type: integer
                    minimum: 1000
                    maximum: 2147483647
                  targetEntropy:
                    description: 'GALA-SAC: the entropy that the temperature keeps, in nats for each dimension of an action
                      in [-1, 1]. Each 1 less divides the exploration noise by 2.7, which lets the policy act closer to a
                      limit. Unset = -1, falling to -5 with a settling learning rate.'
                    type: number
                    minimum: -10
                    maximum: 0.5
                  dropStaleSteps:
                    description: 'GALA-SAC, GALA-MB: stored steps that other code, data or kwargs have made are left out,
                      and their files stay. false keeps them, as after a harmless edit. true also leaves out those of other
                      spaces.'
                    type: boolean
                  hindsight:
                    description: 'GALA-SAC, GALA-MB: hindsight replay, for an environment with achieved_goal, desired_goal
                      and compute_reward. Most steps of a minibatch get a goal that their episode has reached. Unset = false,
                      with a hint for such an environment.'
                    type: boolean
                  batchRollouts:
                    description: 'IMPALA: minimum number of rollouts in an update; a rollout comes from one simulator.'
                    type: integer
                    default: 32
                    minimum: 1
                    maximum: 65536
                  vtraceRhoClip:
                    description: 'IMPALA: upper bound (rho) of the importance weights in V-trace''s temporal differences.'
                    type: number
                    default: 1.0
                    minimum: 0
                    maximum: 1000
                    exclusiveMinimum: true
                  vtraceCClip:
                    description: 'IMPALA: upper bound (c) of the importance weights in V-trace''s traces.'
                    type: number
                    default: 1.0
                    minimum: 0
                    maximum: 1000
                    exclusiveMinimum: true
              policy:
                description: The policy network.
                type: object
                default:
                  network: auto
                  kwargs: {}
                  hiddenSizes:
                  - 64
                  - 64
                  activation: tanh
                  recurrent: false
                  initialLogStd: 0.0
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: 'is immutable: make a new run with another name to change it; policy.pretrained starts it from
                    this one''s model'
                properties:
                  network:
                    description: 'nature-32: a CNN for images of at least 36x36 pixels, alone or with vectors. mlp: for vectors.
                      auto: chosen by the observation space, with a small CNN for images of 10 to 35 pixels a side. package.module:name:
                      a custom network.'
                    type: string
                    default: auto
                    maxLength: 253
                    pattern: ^(auto|nature-32|mlp|[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*)$
                  kwargs:
                    description: Keyword arguments for a custom network.
                    type: object
                    default: {}
                    maxProperties: 64
                    additionalProperties:
                      description: One entry.
                      nullable: true
                      x-kubernetes-preserve-unknown-fields: true
                  rawObservations:
                    description: 'Give a custom network the observation as the environment returns it: tensors of its shapes
                      and dtypes, in its Dict or Tuple, neither flattened nor normalised. Unset = off.'
                    type: boolean
                  encoders:
                    description: Frozen modules, such as pretrained ones, whose features replace their part of the observation.
                      Each runs at most once for an observation, and not in updates.
                    type: array
                    items:
                      description: A frozen module in front of the policy's network.
                      type: object
                      required:
                      - id
                      properties:
                        id:
                          description: package.module:name of a class or function that takes a space and returns a torch module.
                            That maps a batch, in the environment's shapes and dtypes, to one tensor of features.
                          type: string
                          maxLength: 253
                          pattern: ^[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*$
                        kwargs:
                          description: Keyword arguments for the encoder, after the space.
                          type: object
                          default: {}
                          maxProperties: 64
                          x-kubernetes-preserve-unknown-fields: true
                        key:
                          description: The entry of a Dict or Tuple observation that it encodes, a nested one as arm/camera.
                            Unset = the whole observation.
                          type: string
                          maxLength: 253
                          minLength: 1
                        weightsFrom:
                          description: The source of its weights in a run with policy.pretrained. Unset = pretrained if that
                            model's run declared the same id and kwargs, or if the constructor's are merely random.
                          type: string
                          enum:
                          - pretrained
                          - constructor
                    maxItems: 16
                  critic:
                    description: A separate network for the value function, which may see other entries of the observation.
                      Unset = actor and critic share one network, unless it is an mlp without memory.
                    type: object
                    properties:
                      network:
                        description: As policy.network. Unset = the same as the actor's.
                        type: string
                        maxLength: 253
                        pattern: ^(auto|nature-32|mlp|[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*)$
                      kwargs:
                        description: Keyword arguments for a custom network. Unset = policy.kwargs, unless critic.network
                          is set.
                        type: object
                        maxProperties: 64
                        additionalProperties:
                          description: One entry.
                          nullable: true
                          x-kubernetes-preserve-unknown-fields: true
                      hiddenSizes:
                        description: Widths of the mlp's hidden layers. Unset = policy.hiddenSizes; with GALA-SAC, each at
                          least 128.
                        type: array
                        items:
                          description: One entry.
                          type: integer
                          minimum: 1
                          maximum: 65536
                        maxItems: 16
                        minItems: 1
                      privileged:
                        description: Keys of a Dict observation that only the critic sees, nested ones as arm/torque. A loaded
                          or exported policy does not need them.
                        type: array
                        items:
                          description: One entry.
                          type: string
                          maxLength: 253
                          minLength: 1
                        maxItems: 64
                      ignored:
                        description: Keys of a Dict observation that only the actor sees, such as a camera.
                        type: array
                        items:
                          description: One entry.
                          type: string
                          maxLength: 253
                          minLength: 1
                        maxItems: 64
                  hiddenSizes:
                    description: Widths of the mlp's hidden layers.
                    type: array
                    default:
                    - 64
                    - 64
                    items:
                      description: One entry.
                      type: integer
                      minimum: 1
                      maximum: 65536
                    maxItems: 16
                    minItems: 1
                  headSizes:
                    description: 'Widths of hidden layers behind any network and its memory, separately for the policy and
                      the value, like Stable-Baselines3''s net_arch behind a feature extractor. Unset = none: the heads are
                      linear.'
                    type: array
                    items:
                      description: One entry.
                      type: integer
                      minimum: 1
                      maximum: 65536
                    maxItems: 16
                  valueHeadSizes:
                    description: The same for the value alone; [] = none. Unset = headSizes.
                    type: array
                    items:
                      description: One entry.
                      type: integer
                      minimum: 1
                      maximum: 65536
                    maxItems: 16
                  activation:
                    description: Activation function of the hidden layers of the mlp and the heads, as in torch.nn.functional.
                      On a CPU, tanh and relu train several times faster than the others.
                    type: string
                    default: tanh
                    enum:
                    - tanh
                    - relu
                    - elu
                    - selu
                    - leaky_relu
                    - gelu
                    - silu
                    - mish
                    - softplus
                    - sigmoid
                  initialization:
                    description: 'Initial weights of the built-in layers and the heads. torch: each layer''s default in torch.
                      Unset = orthogonal.'
                    type: string
                    enum:
                    - orthogonal
                    - torch
                  memory:
                    description: 'Memory of the episode''s earlier steps, for tasks in which one observation is not enough.
                      Unset = none, or a GRU with recurrent: true.'
                    type: object
                    required:
                    - id
                    properties:
                      id:
                        description: gru, lstm, or package.module:name of a class or function that takes the number of features
                          and returns a torch module with the methods initial_state, step and, optionally, sequence.
                        type: string
                        maxLength: 253
                        pattern: ^(gru|lstm|[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*)$
                      size:
                        description: Units of the gru or lstm. Unset = as many as the network has features.
                        type: integer
                        minimum: 1
                        maximum: 8192
                      kwargs:
                        description: Keyword arguments for a custom memory.
                        type: object
                        default: {}
                        maxProperties: 64
                        additionalProperties:
                          description: One entry.
                          nullable: true
                          x-kubernetes-preserve-unknown-fields: true
                      weightsFrom:
                        description: The source of its weights in a run with policy.pretrained. Unset = pretrained if that
                          model's run declared the same id and kwargs, or if the constructor's are merely random.
                        type: string
                        enum:
                        - pretrained
                        - constructor
                  recurrent:
                    description: 'Short for memory: {id: gru}, unless memory is set.'
                    type: boolean
                    default: false
                  initialLogStd:
                    description: 'Natural logarithm of the initial standard deviation of Box actions, on a scale where their
                      bounds are -1 and 1: -2 gives 0.14, and a correction gets about a twelfth of that. With stateDependentExploration,
                      that of each noise weight.'
                    type: number
                    default: 0.0
                    minimum: -20
                    maximum: 5
                  stateDependentExploration:
                    description: Explore Box actions with noise that is a function of the policy's features, and so changes
                      smoothly (gSDE); {} switches it on. Unset = independent noise at every step.
                    type: object
                    properties:
                      sampleEverySteps:
                        description: Steps for which a simulator keeps its noise weights. Unset = hyperparameters.rolloutLength.
                        type: integer
                        minimum: 1
                        maximum: 1000000
                  normalizeObservations:
                    description: Normalise observations by their running mean and standard deviation. Unset = on for vectors.
                    type: boolean
                  normalizeImages:
                    description: Normalise nature-32's input by the mean image and standard deviation of random play. Learning
                      starts sooner when small objects move on a bright background, as in Pong. Unset = on for the screen
                      of an Atari game.
                    type: boolean
                  pretrained:
                    description: 'Another run''s model to initialise the parameters from: the path of its model.safetensors
                      on the learners'' file system, or the URI of a stored run or model, such as s3://bucket/runs/pong. A
                      safetensors file with the state_dict of your own network is accepted too.'
                    type: string
                    maxLength: 4096
                    minLength: 1
              experience:
                description: Recorded steps that fill half of the minibatches of GALA-SAC or GALA-MB. They do not count towards
                  totalSteps. A change applies from each learner's next start.
                type: array
                items:
                  description: An earlier run or a data set, with the observations and actions of this run.
                  type: object
                  x-kubernetes-validations:
                  - rule: '[has(self.run), has(self.minari)].exists_one(given, given)'
                    message: must have exactly one of run and minari; keep one of them
                  properties:
                    run:
                      description: 'A GALA-SAC run, whose learners'' replay buffers are read: its folder on the learners''
                        file system, or the URI of a stored run, such as s3://bucket/runs/first.'
                      type: string
                      maxLength: 4096
                      minLength: 1
                    minari:
                      description: 'A Minari data set on the learners'' file system: its folder, or its id, such as racetrack/controller-v0.
                        It is never downloaded. It needs the extra minari.'
                      type: string
                      maxLength: 4096
                      minLength: 1
                maxItems: 16
              precision:
                description: Number format of the network's arithmetic; auto = the fastest that the hardware supports well.
                  On a GPU, float32 means TF32 (10 mantissa bits) in convolutions, as in torch by default.
                type: string
                default: auto
                enum:
                - auto
                - float32
                - bfloat16
              worker:
                description: The pods that the learners run in. `gala run` reads only `gpus`, `cudaGraphs` and `cpuRoles`.
                type: object
                default:
                  imagePullPolicy: IfNotPresent
                  gpus: 1
                  resources:
                    requests: {}
                    limits: {}
                  nodeSelector: {}
                  tolerations: []
                  env: []
                x-kubernetes-validations:
                - rule: '!has(self.gpuResourceName) || (self.gpuResourceName.contains(''/'') && !self.gpuResourceName.contains(''kubernetes.io/''))'
                  message: must be the extended resource of a device plugin; write it with its domain, as `kubectl describe
                    node` does, such as nvidia.com/mig-1g.10gb
                  fieldPath: .gpuResourceName
                - rule: '!has(self.gpuResourceName) || !(self.gpuResourceName in self.resources.requests || self.gpuResourceName
                    in self.resources.limits)'
                  message: must not have the resource that gpuResourceName names; set spec.worker.gpus instead
                  fieldPath: .resources
                - rule: '!has(self.resourceClaims) || self.resourceClaims.size() == 0 || (self.gpus > 0 && !has(self.gpuResourceName))'
                  message: must be unset when gpus is 0 or gpuResourceName is set; set gpus to the number of GPUs that the
                    claims give a pod, and remove gpuResourceName
                  fieldPath: .resourceClaims
                properties:
                  image:
                    description: Container image of the learners; unset = the operator's default worker image.
                    type: string
                    maxLength: 1024
                    minLength: 1
                    pattern: ^[!-~]+$
                  imagePullPolicy:
                    description: Image pull policy of the pods.
                    type: string
                    default: IfNotPresent
                    enum:
                    - Always
                    - IfNotPresent
                    - Never
                  gpus:
                    description: GPUs reserved per pod; 0 = CPU only. The pod's learners are spread over them, and each uses
                      one.
                    type: integer
                    default: 1
                    minimum: 0
                    maximum: 16
                  cudaGraphs:
                    description: Whether a GPU replays acting and gradient steps as CUDA graphs. true also captures a custom
                      network, whose Python then no longer runs, and puts even a small network on the GPU. Unset = the built-in
                      networks.
                    type: boolean
                  gpuResourceName:
                    description: The resource that `gpus` counts, such as nvidia.com/mig-1g.10gb or nvidia.com/gpu.shared.
                      Unset = nvidia.com/gpu.
                    type: string
                    maxLength: 317
                    pattern: ^([a-z0-9]([-.a-z0-9]*[a-z0-9])?/)?[A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?$
                  resourceClaims:
                    description: Claims through which each pod gets its `gpus`, in place of a device plugin's resource. They
                      need Kubernetes 1.34 and a DRA driver.
                    type: array
                    items:
                      description: A claim on GPUs through Dynamic Resource Allocation, as in a Pod's spec.
                      type: object
                      required:
                      - name
                      x-kubernetes-validations:
                      - rule: has(self.resourceClaimTemplateName) != has(self.resourceClaimName)
                        message: must have exactly one of resourceClaimTemplateName and resourceClaimName; name a template
                          to give each pod its own GPUs
                      properties:
                        name:
                          description: Name of the claim within the pod.
                          type: string
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        resourceClaimTemplateName:
                          description: 'A ResourceClaimTemplate in the run''s namespace: each pod gets GPUs of its own.'
                          type: string
                          maxLength: 253
                          minLength: 1
                          pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        resourceClaimName:
                          description: 'A ResourceClaim in the run''s namespace: all pods share its GPUs, on their node.'
                          type: string
                          maxLength: 253
                          minLength: 1
                          pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                    maxItems: 8
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  learnersPerPod:
                    description: Learners that run as processes of one pod and share its GPUs and resources. The last pod
                      may hold fewer. It cannot change once the run is in a cluster. Unset = 1.
                    type: integer
                    minimum: 1
                    maximum: 32
                  cpuRoles:
                    description: 'Roles that run on the CPU: actor (IMPALA) or server (A3C). A pod with only such roles has
                      no GPU.'
                    type: array
                    items:
                      description: One entry.
                      type: string
                      enum:
                      - actor
                      - server
                    maxItems: 2
                  resources:
                    description: Compute resources per pod; applied to new pods. Without cpu and memory, the operator requests
                      amounts that fit the pod's learners and simulators.
                    type: object
                    default:
                      requests: {}
                      limits: {}
                    x-kubernetes-validations:
                    - rule: '!(''nvidia.com/gpu'' in self.requests)'
                      message: must not have nvidia.com/gpu; set spec.worker.gpus instead
                      fieldPath: .requests
                    - rule: '!(''nvidia.com/gpu'' in self.limits)'
                      message: must not have nvidia.com/gpu; set spec.worker.gpus instead
                      fieldPath: .limits
                    properties:
                      requests:
                        description: 'Resources that the scheduler reserves, such as {cpu: 4, memory: 8Gi}.'
                        type: object
                        default: {}
                        maxProperties: 16
                        additionalProperties:
                          description: One entry.
                          minimum: 0
                          anyOf:
                          - type: integer
                          - type: string
                          maxLength: 32
                          pattern: ^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$
                          x-kubernetes-int-or-string: true
                      limits:
                        description: Maximum resources that the container may use.
                        type: object
                        default: {}
                        maxProperties: 16
                        additionalProperties:
                          description: One entry.
                          minimum: 0
                          anyOf:
                          - type: integer
                          - type: string
                          maxLength: 32
                          pattern: ^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$
                          x-kubernetes-int-or-string: true
                  nodeSelector:
                    description: Labels that a node must have to run a learner.
                    type: object
                    default: {}
                    maxProperties: 64
                    additionalProperties:
                      description: One entry.
                      type: string
                      maxLength: 63
                      pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                  tolerations:
                    description: Node taints that the pods tolerate.
                    type: array
                    default: []
                    items:
                      description: A node taint that the learners' pods tolerate.
                      type: object
                      x-kubernetes-validations:
                      - rule: self.operator == 'Equal' || !has(self.value) || self.value == ''
                        message: must be unset when operator is Exists; remove the value, or use operator Equal
                        fieldPath: .value
                      - rule: self.operator == 'Exists' || (has(self.key) && self.key != '')
                        message: must be set when operator is Equal; name the taint's key, or use operator Exists
                        fieldPath: .key
                      - rule: '!has(self.tolerationSeconds) || (has(self.effect) && self.effect == ''NoExecute'')'
                        message: 'must be unset unless effect is NoExecute; remove it, or set effect: NoExecute'
                        fieldPath: .tolerationSeconds
                      properties:
                        key:
                          description: Key of the taint; unset, with operator Exists, tolerates every taint.
                          type: string
                          maxLength: 316
                        operator:
                          description: Equal compares the value, Exists ignores it.
                          type: string
                          default: Equal
                          enum:
                          - Equal
                          - Exists
                        value:
                          description: Value of the taint.
                          type: string
                          maxLength: 63
                        effect:
                          description: Effect of the taint; unset tolerates every effect.
                          type: string
                          enum:
                          - NoSchedule
                          - PreferNoSchedule
                          - NoExecute
                        tolerationSeconds:
                          description: Seconds that a pod stays on a node after a NoExecute taint; unset = forever.
                          type: integer
                          minimum: 0
                          maximum: 2147483647
                    maxItems: 32
                  affinity:
                    description: Affinity of the pods, as in a Pod's spec.
                    type: object
                    properties:
                      nodeAffinity:
                        description: Node affinity, as in a Pod's spec.
                        type: object
                        maxProperties: 64
                        x-kubernetes-preserve-unknown-fields: true
                      podAffinity:
                        description: Pod affinity, as in a Pod's spec; learners only.
                        type: object
                        maxProperties: 64
                        x-kubernetes-preserve-unknown-fields: true
                      podAntiAffinity:
                        description: Pod anti-affinity, as in a Pod's spec; learners only.
                        type: object
                        maxProperties: 64
                        x-kubernetes-preserve-unknown-fields: true
                  priorityClassName:
                    description: PriorityClass of the pods.
                    type: string
                    maxLength: 253
                    minLength: 1
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                  serviceAccountName:
                    description: ServiceAccount of the pods, such as one with a workload identity for the storage. Its API
                      token is not mounted. Unset = the namespace's default.
                    type: string
                    maxLength: 253
                    minLength: 1
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                  env:
                    description: Environment variables of the learners, with unique names.
                    type: array
                    default: []
                    items:
                      description: One environment variable of a container.
                      type: object
                      required:
                      - name
                      x-kubernetes-validations:
                      - rule: '!self.name.startsWith(''GALA_'')'
                        message: 'must not begin with GALA_; use another name: the launcher configures its workers with these
                          variables'
                        fieldPath: .name
                      - rule: '!(has(self.value) && has(self.valueFrom))'
                        message: must not be set together with value; keep one of value and valueFrom
                        fieldPath: .valueFrom
                      properties:
                        name:
                          description: Name of the variable. Names that begin with GALA_ are reserved.
                          type: string
                          maxLength: 256
                          minLength: 1
                          pattern: ^[A-Za-z_][A-Za-z0-9_]*$
                        value:
                          description: The value.
                          type: string
                          maxLength: 32768
                        valueFrom:
                          description: Source of the value, instead of `value`.
                          type: object
                          x-kubernetes-validations:
                          - rule: '[has(self.secretKeyRef), has(self.configMapKeyRef), has(self.fieldRef), has(self.resourceFieldRef)].exists_one(given,
                              given)'
                            message: must have exactly one of secretKeyRef, configMapKeyRef, fieldRef and resourceFieldRef;
                              keep one of them
                          properties:
                            secretKeyRef:
                              description: A key of a Secret.
                              type: object
                              required:
                              - name
                              - key
                              properties:
                                name:
                                  description: Name of the object, in the run's namespace.
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                  pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                key:
                                  description: The key to read.
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                optional:
                                  description: Start the pod even if the object or the key does not exist.
                                  type: boolean
                                  default: false
                            configMapKeyRef:
                              description: A key of a ConfigMap.
                              type: object
                              required:
                              - name
                              - key
                              properties:
                                name:
                                  description: Name of the object, in the run's namespace.
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                  pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                key:
                                  description: The key to read.
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                optional:
                                  description: Start the pod even if the object or the key does not exist.
                                  type: boolean
                                  default: false
                            fieldRef:
                              description: A field of the pod.
                              type: object
                              required:
                              - fieldPath
                              properties:
                                fieldPath:
                                  description: Such as spec.nodeName, status.podIP or metadata.labels['gala.dev/rank'].
                                  type: string
                                  maxLength: 512
                                apiVersion:
                                  description: The version of a Pod.
                                  type: string
                                  enum:
                                  - v1
                            resourceFieldRef:
                              description: A request or limit.
                              type: object
                              required:
                              - resource
                              properties:
                                resource:
                                  description: The amount to read.
                                  type: string
                                  enum:
                                  - limits.cpu
                                  - limits.memory
                                  - limits.ephemeral-storage
                                  - requests.cpu
                                  - requests.memory
                                  - requests.ephemeral-storage
                                containerName:
                                  description: The container; unset = the variable's.
                                  type: string
                                  maxLength: 63
                                  minLength: 1
                                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                divisor:
                                  description: The unit, such as 1Mi; unset = 1.
                                  minimum: 0
                                  anyOf:
                                  - type: integer
                                  - type: string
                                  maxLength: 32
                                  pattern: ^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$
                                  x-kubernetes-int-or-string: true
                    maxItems: 64
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  envFrom:
                    description: Secrets and ConfigMaps whose keys become variables, unless `env` has them.
                    type: array
                    items:
                      description: A Secret or ConfigMap whose keys become environment variables.
                      type: object
                      x-kubernetes-validations:
                      - rule: has(self.secretRef) != has(self.configMapRef)
                        message: must have exactly one of secretRef and configMapRef; keep one of the two
                      - rule: '!has(self.prefix) || !self.prefix.startsWith(''GALA_'')'
                        message: 'must not begin with GALA_; use another name: the launcher configures its workers with these
                          variables'
                        fieldPath: .prefix
                      properties:
                        secretRef:
                          description: A Secret.
                          type: object
                          required:
                          - name
                          properties:
                            name:
                              description: Its name, in the run's namespace.
                              type: string
                              maxLength: 253
                              minLength: 1
                              pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                            optional:
                              description: Start the pod even if it does not exist.
                              type: boolean
                              default: false
                        configMapRef:
                          description: A ConfigMap.
                          type: object
                          required:
                          - name
                          properties:
                            name:
                              description: Its name, in the run's namespace.
                              type: string
                              maxLength: 253
                              minLength: 1
                              pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                            optional:
                              description: Start the pod even if it does not exist.
                              type: boolean
                              default: false
                        prefix:
                          description: Put before each key.
                          type: string
                          maxLength: 256
                          minLength: 1
                          pattern: ^[A-Za-z_][A-Za-z0-9_]*$
                    maxItems: 16
                  podTemplate:
                    description: Additional, restricted settings of the pods.
                    type: object
                    properties:
                      metadata:
                        description: Labels and annotations of the pods.
                        type: object
                        default:
                          labels: {}
                          annotations: {}
                        x-kubernetes-validations:
                        - rule: self.labels.all(key, !key.startsWith('gala.dev/'))
                          message: 'must not have keys under gala.dev/; use another prefix: the operator identifies its objects
                            by these keys'
                          fieldPath: .labels
                        - rule: self.annotations.all(key, !key.startsWith('gala.dev/'))
                          message: 'must not have keys under gala.dev/; use another prefix: the operator identifies its objects
                            by these keys'
                          fieldPath: .annotations
                        - rule: self.annotations.all(key, !key.startsWith('container.apparmor.security.beta.kubernetes.io/')
                            && !key.startsWith('container.seccomp.security.alpha.kubernetes.io/') && !key.startsWith('seccomp.security.alpha.kubernetes.io/'))
                          message: 'must not choose AppArmor or seccomp profiles; remove them: every pod is confined as the
                            restricted Pod Security Standard requires'
                          fieldPath: .annotations
                        properties:
                          labels:
                            description: Labels. Keys under gala.dev/ are reserved for the operator.
                            type: object
                            default: {}
                            maxProperties: 64
                            additionalProperties:
                              description: One entry.
                              type: string
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                          annotations:
                            description: Annotations. Keys under gala.dev/ are reserved for the operator.
                            type: object
                            default: {}
                            maxProperties: 64
                            additionalProperties:
                              description: One entry.
                              type: string
                              maxLength: 4096
                      spec:
                        description: Fields of the pods.
                        type: object
                        default:
                          volumes: []
                          volumeMounts: []
                          imagePullSecrets: []
                          terminationGracePeriodSeconds: 60
                          topologySpreadConstraints: []
                        x-kubernetes-validations:
                        - rule: self.volumeMounts.all(mount, self.volumes.exists(volume, volume.name == mount.name))
                          message: must name volumes that are listed in volumes; add the volume to podTemplate.spec.volumes
                          fieldPath: .volumeMounts
                        - rule: '!has(self.initContainers) || self.initContainers.all(each, each.volumeMounts.all(mount, self.volumes.exists(volume,
                            volume.name == mount.name)))'
                          message: must mount only volumes that are listed in volumes; add the volume to podTemplate.spec.volumes
                          fieldPath: .initContainers
                        properties:
                          volumes:
                            description: Additional volumes, with unique names.
                            type: array
                            default: []
                            items:
                              description: 'A volume of a learner''s pod: a name and exactly one source. Other sources, above
                                all hostPath, are refused.'
                              type: object
                              required:
                              - name
                              x-kubernetes-validations:
                              - rule: '[has(self.emptyDir), has(self.configMap), has(self.secret), has(self.persistentVolumeClaim),
                                  has(self.ephemeral), has(self.nfs), has(self.csi), has(self.downwardAPI), has(self.projected)].filter(present,
                                  present).size() == 1'
                                message: must have exactly one source; keep one of emptyDir, configMap, secret, persistentVolumeClaim,
                                  ephemeral, nfs, csi, downwardAPI, projected
                              - rule: '!self.name.startsWith(''gala-'')'
                                message: 'must not begin with gala-; use another name: these are reserved for the operator''s
                                  volumes'
                                fieldPath: .name
                              properties:
                                name:
                                  description: Name that volumeMounts refer to. Names that begin with gala- are reserved for
                                    the operator.
                                  type: string
                                  maxLength: 63
                                  minLength: 1
                                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                emptyDir:
                                  description: An empty directory, deleted with the pod.
                                  type: object
                                  properties:
                                    medium:
                                      description: Memory = tmpfs, which counts towards the container's memory; unset = the
                                        node's disk.
                                      type: string
                                      enum:
                                      - ''
                                      - Memory
                                    sizeLimit:
                                      description: Maximum size, such as 8Gi.
                                      minimum: 0
                                      anyOf:
                                      - type: integer
                                      - type: string
                                      maxLength: 32
                                      pattern: ^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$
                                      x-kubernetes-int-or-string: true
                                configMap:
                                  description: The files of a ConfigMap.
                                  type: object
                                  required:
                                  - name
                                  properties:
                                    items:
                                      description: Keys to project to files; empty = all keys.
                                      type: array
                                      default: []
                                      items:
                                        description: A key that is projected to a file.
                                        type: object
                                        required:
                                        - key
                                        - path
                                        properties:
                                          key:
                                            description: The key.
                                            type: string
                                            maxLength: 253
                                            minLength: 1
                                          path:
                                            description: Path of the file, relative to the volume.
                                            type: string
                                            maxLength: 1024
                                            minLength: 1
                                          mode:
                                            description: Permissions of the file, 0 to 511 (octal 0777).
                                            type: integer
                                            minimum: 0
                                            maximum: 511
                                      maxItems: 64
                                    defaultMode:
                                      description: Permissions of the files, 0 to 511 (octal 0777).
                                      type: integer
                                      minimum: 0
                                      maximum: 511
                                    optional:
                                      description: Start the pod even if the object does not exist.
                                      type: boolean
                                      default: false
                                    name:
                                      description: Name of the ConfigMap, in the run's namespace.
                                      type: string
                                      maxLength: 253
                                      minLength: 1
                                      pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                secret:
                                  description: The files of a Secret.
                                  type: object
                                  required:
                                  - secretName
                                  properties:
                                    items:
                                      description: Keys to project to files; empty = all keys.
                                      type: array
                                      default: []
                                      items:
                                        description: A key that is projected to a file.
                                        type: object
                                        required:
                                        - key
                                        - path
                                        properties:
                                          key:
                                            description: The key.
                                            type: string
                                            maxLength: 253
                                            minLength: 1
                                          path:
                                            description: Path of the file, relative to the volume.
                                            type: string
                                            maxLength: 1024
                                            minLength: 1
                                          mode:
                                            description: Permissions of the file, 0 to 511 (octal 0777).
                                            type: integer
                                            minimum: 0
                                            maximum: 511
                                      maxItems: 64
                                    defaultMode:
                                      description: Permissions of the files, 0 to 511 (octal 0777).
                                      type: integer
                                      minimum: 0
                                      maximum: 511
                                    optional:
                                      description: Start the pod even if the object does not exist.
                                      type: boolean
                                      default: false
                                    secretName:
                                      description: Name of the Secret, in the run's namespace.
                                      type: string
                                      maxLength: 253
                                      minLength: 1
                                      pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                persistentVolumeClaim:
                                  description: An existing claim.
                                  type: object
                                  required:
                                  - claimName
                                  properties:
                                    claimName:
                                      description: Name of the PersistentVolumeClaim, in the run's namespace.
                                      type: string
                                      maxLength: 253
                                      minLength: 1
                                      pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                    readOnly:
                                      description: Attach without write access.
                                      type: boolean
                                      default: false
                                ephemeral:
                                  description: A claim that is deleted with the pod.
                                  type: object
                                  required:
                                  - volumeClaimTemplate
                                  properties:
                                    volumeClaimTemplate:
                                      description: Template of the claim that is created for each pod.
                                      type: object
                                      required:
                                      - spec
                                      properties:
                                        metadata:
                                          description: Labels and annotations of the claim.
                                          type: object
                                          default:
                                            labels: {}
                                            annotations: {}
                                          x-kubernetes-validations:
                                          - rule: self.labels.all(key, !key.startsWith('gala.dev/'))
                                            message: 'must not have keys under gala.dev/; use another prefix: the operator
                                              identifies its objects by these keys'
                                            fieldPath: .labels
                                          - rule: self.annotations.all(key, !key.startsWith('gala.dev/'))
                                            message: 'must not have keys under gala.dev/; use another prefix: the operator
                                              identifies its objects by these keys'
                                            fieldPath: .annotations
                                          properties:
                                            labels:
                                              description: Labels. Keys under gala.dev/ are reserved for the operator.
                                              type: object
                                              default: {}
                                              maxProperties: 64
                                              additionalProperties:
                                                description: One entry.
                                                type: string
                                                maxLength: 63
                                                pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                                            annotations:
                                              description: Annotations. Keys under gala.dev/ are reserved for the operator.
                                              type: object
                                              default: {}
                                              maxProperties: 64
                                              additionalProperties:
                                                description: One entry.
                                                type: string
                                                maxLength: 4096
                                        spec:
                                          description: Spec of the claim.
                                          type: object
                                          required:
                                          - resources
                                          properties:
                                            accessModes:
                                              description: Access modes of the claim.
                                              type: array
                                              default:
                                              - ReadWriteOnce
                                              items:
                                                description: One entry.
                                                type: string
                                                enum:
                                                - ReadWriteOnce
                                                - ReadWriteOncePod
                                                - ReadWriteMany
                                                - ReadOnlyMany
                                              maxItems: 4
                                              minItems: 1
                                            storageClassName:
                                              description: StorageClass of the claim; unset = the cluster's default.
                                              type: string
                                              maxLength: 253
                                              minLength: 1
                                              pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                            resources:
                                              description: Resources that the claim requests.
                                              type: object
                                              required:
                                              - requests
                                              properties:
                                                requests:
                                                  description: 'The size, such as {storage: 10Gi}.'
                                                  type: object
                                                  maxProperties: 16
                                                  additionalProperties:
                                                    description: One entry.
                                                    minimum: 0
                                                    anyOf:
                                                    - type: integer
                                                    - type: string
                                                    maxLength: 32
                                                    pattern: ^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$
                                                    x-kubernetes-int-or-string: true
                                nfs:
                                  description: An NFS export. A namespace at the Pod Security level restricted refuses it.
                                  type: object
                                  required:
                                  - server
                                  - path
                                  properties:
                                    server:
                                      description: Host name or IP address, as the nodes reach it.
                                      type: string
                                      maxLength: 253
                                      minLength: 1
                                    path:
                                      description: The exported path.
                                      type: string
                                      maxLength: 1024
                                      minLength: 1
                                    readOnly:
                                      description: Mount without write access.
                                      type: boolean
                                      default: false
                                csi:
                                  description: An inline volume of a CSI driver.
                                  type: object
                                  required:
                                  - driver
                                  properties:
                                    driver:
                                      description: Name of the driver.
                                      type: string
                                      maxLength: 63
                                      minLength: 1
                                    volumeAttributes:
                                      description: The driver's settings.
                                      type: object
                                      default: {}
                                      maxProperties: 64
                                      additionalProperties:
                                        description: One entry.
                                        type: string
                                        maxLength: 4096
                                    nodePublishSecretRef:
                                      description: Credentials for the driver.
                                      type: object
                                      required:
                                      - name
                                      properties:
                                        name:
                                          description: Its name, in the run's namespace.
                                          type: string
                                          maxLength: 253
                                          minLength: 1
                                          pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                    fsType:
                                      description: The file system, such as ext4.
                                      type: string
                                      maxLength: 63
                                    readOnly:
                                      description: Mount without write access.
                                      type: boolean
                                      default: false
                                downwardAPI:
                                  description: Fields of the pod.
                                  type: object
                                  required:
                                  - items
                                  properties:
                                    items:
                                      description: The files.
                                      type: array
                                      items:
                                        description: A file with a field of the pod.
                                        type: object
                                        required:
                                        - path
                                        properties:
                                          path:
                                            description: Its relative path.
                                            type: string
                                            maxLength: 1024
                                            minLength: 1
                                          fieldRef:
                                            description: A field of the pod's metadata.
                                            type: object
                                            required:
                                            - fieldPath
                                            properties:
                                              fieldPath:
                                                description: Such as spec.nodeName, status.podIP or metadata.labels['gala.dev/rank'].
                                                type: string
                                                maxLength: 512
                                              apiVersion:
                                                description: The version of a Pod.
                                                type: string
                                                enum:
                                                - v1
                                          resourceFieldRef:
                                            description: A request or limit.
                                            type: object
                                            required:
                                            - resource
                                            properties:
                                              resource:
                                                description: The amount to read.
                                                type: string
                                                enum:
                                                - limits.cpu
                                                - limits.memory
                                                - limits.ephemeral-storage
                                                - requests.cpu
                                                - requests.memory
                                                - requests.ephemeral-storage
                                              containerName:
                                                description: The container; unset = the variable's.
                                                type: string
                                                maxLength: 63
                                                minLength: 1
                                                pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                              divisor:
                                                description: The unit, such as 1Mi; unset = 1.
                                                minimum: 0
                                                anyOf:
                                                - type: integer
                                                - type: string
                                                maxLength: 32
                                                pattern: ^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$
                                                x-kubernetes-int-or-string: true
                                      maxItems: 16
                                    defaultMode:
                                      description: Permissions of the files, 0 to 511 (octal 0777).
                                      type: integer
                                      minimum: 0
                                      maximum: 511
                                projected:
                                  description: Several Secrets and ConfigMaps.
                                  type: object
                                  required:
                                  - sources
                                  properties:
                                    sources:
                                      description: The objects.
                                      type: array
                                      items:
                                        description: One source of a projected volume. A ServiceAccount's token is not allowed.
                                        type: object
                                        x-kubernetes-validations:
                                        - rule: '[has(self.configMap), has(self.secret)].exists_one(given, given)'
                                          message: must have exactly one of configMap and secret; keep one of them
                                        properties:
                                          configMap:
                                            description: The files of a ConfigMap.
                                            type: object
                                            required:
                                            - name
                                            properties:
                                              name:
                                                description: Its name, in the run's namespace.
                                                type: string
                                                maxLength: 253
                                                minLength: 1
                                                pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                              optional:
                                                description: Start the pod even if it does not exist.
                                                type: boolean
                                                default: false
                                              items:
                                                description: Empty = all keys.
                                                type: array
                                                default: []
                                                items:
                                                  description: A key that is projected to a file.
                                                  type: object
                                                  required:
                                                  - key
                                                  - path
                                                  properties:
                                                    key:
                                                      description: The key.
                                                      type: string
                                                      maxLength: 253
                                                      minLength: 1
                                                    path:
                                                      description: Path of the file, relative to the volume.
                                                      type: string
                                                      maxLength: 1024
                                                      minLength: 1
                                                    mode:
                                                      description: Permissions of the file, 0 to 511 (octal 0777).
                                                      type: integer
                                                      minimum: 0
                                                      maximum: 511
                                                maxItems: 64
                                          secret:
                                            description: The files of a Secret.
                                            type: object
                                            required:
                                            - name
                                            properties:
                                              name:
                                                description: Its name, in the run's namespace.
                                                type: string
                                                maxLength: 253
                                                minLength: 1
                                                pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                              optional:
                                                description: Start the pod even if it does not exist.
                                                type: boolean
                                                default: false
                                              items:
                                                description: Empty = all keys.
                                                type: array
                                                default: []
                                                items:
                                                  description: A key that is projected to a file.
                                                  type: object
                                                  required:
                                                  - key
                                                  - path
                                                  properties:
                                                    key:
                                                      description: The key.
                                                      type: string
                                                      maxLength: 253
                                                      minLength: 1
                                                    path:
                                                      description: Path of the file, relative to the volume.
                                                      type: string
                                                      maxLength: 1024
                                                      minLength: 1
                                                    mode:
                                                      description: Permissions of the file, 0 to 511 (octal 0777).
                                                      type: integer
                                                      minimum: 0
                                                      maximum: 511
                                                maxItems: 64
                                      maxItems: 16
                                    defaultMode:
                                      description: Permissions of the files, 0 to 511 (octal 0777).
                                      type: integer
                                      minimum: 0
                                      maximum: 511
                            maxItems: 32
                            x-kubernetes-list-map-keys:
                            - name
                            x-kubernetes-list-type: map
                          volumeMounts:
                            description: Mounts of those volumes in the learner's container.
                            type: array
                            default: []
                            items:
                              description: A mount of a volume in a container.
                              type: object
                              required:
                              - name
                              - mountPath
                              x-kubernetes-validations:
                              - rule: '!(self.mountPath + ''/'').startsWith(''/etc/gala/'')'
                                message: 'must not be /etc/gala or below it; mount it elsewhere: the learner reads its plan
                                  from there'
                                fieldPath: .mountPath
                              properties:
                                name:
                                  description: Name of the volume.
                                  type: string
                                  maxLength: 63
                                  minLength: 1
                                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                mountPath:
                                  description: Absolute path in the container.
                                  type: string
                                  maxLength: 1024
                                  pattern: ^(/([^/:.]|\.[^/:.]|\.\.[^/:])[^/:]*)+/?$
                                subPath:
                                  description: Path inside the volume; unset = its root.
                                  type: string
                                  maxLength: 1024
                                subPathExpr:
                                  description: 'In place of subPath: one with variables, such as $(POD_NAME).'
                                  type: string
                                  maxLength: 1024
                                readOnly:
                                  description: Mount without write access.
                                  type: boolean
                                  default: false
                            maxItems: 64
                            x-kubernetes-list-map-keys:
                            - mountPath
                            x-kubernetes-list-type: map
                          imagePullSecrets:
                            description: Credentials for private image registries.
                            type: array
                            default: []
                            items:
                              description: A Secret with the credentials of an image registry.
                              type: object
                              required:
                              - name
                              properties:
                                name:
                                  description: Name of the Secret, in the run's namespace.
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                  pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                            maxItems: 16
                          schedulerName:
                            description: Name of the scheduler; unset = the cluster's default.
                            type: string
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                          runtimeClassName:
                            description: RuntimeClass of the pods, such as nvidia. In a run with GPUs, a pod without one does
                              not use it.
                            type: string
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                          terminationGracePeriodSeconds:
                            description: Seconds after SIGTERM for a learner to save a checkpoint and leave the ring.
                            type: integer
                            default: 60
                            minimum: 1
                            maximum: 3600
                          topologySpreadConstraints:
                            description: Constraints that spread the learners over nodes and zones.
                            type: array
                            default: []
                            items:
                              description: A constraint that spreads learners evenly over nodes or zones.
                              type: object
                              required:
                              - topologyKey
                              properties:
                                maxSkew:
                                  description: Maximum difference in pods between two topology domains.
                                  type: integer
                                  default: 1
                                  minimum: 1
                                  maximum: 2147483647
                                topologyKey:
                                  description: Node label that defines the domains, such as kubernetes.io/hostname.
                                  type: string
                                  maxLength: 317
                                  minLength: 1
                                  pattern: ^([a-z0-9]([-.a-z0-9]*[a-z0-9])?/)?[A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?$
                                whenUnsatisfiable:
                                  description: Handling of a pod that would exceed maxSkew.
                                  type: string
                                  default: ScheduleAnyway
                                  enum:
                                  - DoNotSchedule
                                  - ScheduleAnyway
                                labelSelector:
                                  description: Selector of the pods to count; unset = the run's learners.
                                  type: object
                                  properties:
                                    matchLabels:
                                      description: Labels that the pods must have.
                                      type: object
                                      default: {}
                                      maxProperties: 64
                                      additionalProperties:
                                        description: One entry.
                                        type: string
                                        maxLength: 63
                                        pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                                    matchExpressions:
                                      description: Conditions on the pods' labels.
                                      type: array
                                      default: []
                                      items:
                                        description: A condition on one label.
                                        type: object
                                        required:
                                        - key
                                        - operator
                                        x-kubernetes-validations:
                                        - rule: (self.operator in ['In', 'NotIn']) == (self.values.size() > 0)
                                          message: must be given for In and NotIn, and only for them; give at least one value,
                                            or use Exists or DoesNotExist without values
                                          fieldPath: .values
                                        properties:
                                          key:
                                            description: Key of the label.
                                            type: string
                                            maxLength: 317
                                            minLength: 1
                                            pattern: ^([a-z0-9]([-.a-z0-9]*[a-z0-9])?/)?[A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?$
                                          operator:
                                            description: The comparison.
                                            type: string
                                            enum:
                                            - In
                                            - NotIn
                                            - Exists
                                            - DoesNotExist
                                          values:
                                            description: The values, for In and NotIn.
                                            type: array
                                            default: []
                                            items:
                                              description: One entry.
                                              type: string
                                              maxLength: 63
                                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                                            maxItems: 64
                                      maxItems: 16
                                nodeAffinityPolicy:
                                  description: Honor counts only nodes that match affinity and nodeSelector; unset = Honor.
                                  type: string
                                  enum:
                                  - Honor
                                  - Ignore
                                nodeTaintsPolicy:
                                  description: Honor counts only nodes whose taints the pod tolerates; unset = Ignore.
                                  type: string
                                  enum:
                                  - Honor
                                  - Ignore
                            maxItems: 8
                          securityContext:
                            description: User and groups of the pods.
                            type: object
                            x-kubernetes-validations:
                            - rule: '!has(self.runAsNonRoot) || self.runAsNonRoot == true'
                              message: 'must be true; remove it: every pod is confined as the restricted Pod Security Standard
                                requires'
                              fieldPath: .runAsNonRoot
                            properties:
                              runAsNonRoot:
                                description: Only true. A container that sets it keeps its image's user, which must be a number.
                                type: boolean
                              seccompProfile:
                                description: The seccomp profile.
                                type: object
                                required:
                                - type
                                properties:
                                  type:
                                    description: The container runtime's profile, which every pod has.
                                    type: string
                                    enum:
                                    - RuntimeDefault
                              runAsUser:
                                description: User id of the learner; never 0 (root). Unset = the image's user.
                                type: integer
                                minimum: 1
                                maximum: 2147483647
                              runAsGroup:
                                description: Group id of the learner. Unset = the image's group.
                                type: integer
                                minimum: 1
                                maximum: 2147483647
                              fsGroup:
                                description: Group that owns the volumes' files.
                                type: integer
                                minimum: 1
                                maximum: 2147483647
                              fsGroupChangePolicy:
                                description: When the kubelet gives a volume's files to that group.
                                type: string
                                enum:
                                - OnRootMismatch
                                - Always
                              supplementalGroups:
                                description: Further groups of all containers.
                                type: array
                                items:
                                  description: One entry.
                                  type: integer
                                  minimum: 1
                                  maximum: 2147483647
                                maxItems: 32
                          initContainers:
                            description: Containers that start in turn before the learners, and before the final evaluation.
                              Those with restartPolicy Always are sidecars, which keep running.
                            type: array
                            items:
                              description: A container with the learner's variables, /tmp and confinement, and unless a sidecar
                                with its CPU and memory.
                              type: object
                              required:
                              - name
                              x-kubernetes-validations:
                              - rule: '!(self.name in [''learner'', ''results''])'
                                message: 'must not be learner or results; use another name: these are the operator''s containers'
                                fieldPath: .name
                              - rule: has(self.image) || self.command.size() + self.args.size() > 0
                                message: 'must be set if there is no image; say what to run: the learners'' image would start
                                  a learner'
                                fieldPath: .command
                              - rule: has(self.restartPolicy) || !(has(self.resources) || has(self.startupProbe) || has(self.livenessProbe)
                                  || has(self.readinessProbe) || has(self.lifecycle))
                                message: must be Always if there are resources, probes or hooks; set it to make the container
                                  a sidecar, or remove them
                                fieldPath: .restartPolicy
                              properties:
                                name:
                                  description: Name of the container.
                                  type: string
                                  maxLength: 63
                                  minLength: 1
                                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                image:
                                  description: Its image; unset = the learners'.
                                  type: string
                                  maxLength: 1024
                                  minLength: 1
                                  pattern: ^[!-~]+$
                                command:
                                  description: Replaces the image's entry point.
                                  type: array
                                  default: []
                                  items:
                                    description: One entry.
                                    type: string
                                    maxLength: 32768
                                  maxItems: 64
                                args:
                                  description: Replaces the image's arguments.
                                  type: array
                                  default: []
                                  items:
                                    description: One entry.
                                    type: string
                                    maxLength: 32768
                                  maxItems: 64
                                volumeMounts:
                                  description: Its mounts of the pod's `volumes`.
                                  type: array
                                  default: []
                                  items:
                                    description: A mount of a volume in a container.
                                    type: object
                                    required:
                                    - name
                                    - mountPath
                                    x-kubernetes-validations:
                                    - rule: '!(self.mountPath + ''/'').startsWith(''/etc/gala/'')'
                                      message: 'must not be /etc/gala or below it; mount it elsewhere: the learner reads its
                                        plan from there'
                                      fieldPath: .mountPath
                                    properties:
                                      name:
                                        description: Name of the volume.
                                        type: string
                                        maxLength: 63
                                        minLength: 1
                                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                      mountPath:
                                        description: Absolute path in the container.
                                        type: string
                                        maxLength: 1024
                                        pattern: ^(/([^/:.]|\.[^/:.]|\.\.[^/:])[^/:]*)+/?$
                                      subPath:
                                        description: Path inside the volume; unset = its root.
                                        type: string
                                        maxLength: 1024
                                      subPathExpr:
                                        description: 'In place of subPath: one with variables, such as $(POD_NAME).'
                                        type: string
                                        maxLength: 1024
                                      readOnly:
                                        description: Mount without write access.
                                        type: boolean
                                        default: false
                                  maxItems: 16
                                  x-kubernetes-list-map-keys:
                                  - mountPath
                                  x-kubernetes-list-type: map
                                env:
                                  description: Variables that add to or replace the learner's.
                                  type: array
                                  items:
                                    description: One environment variable of a container.
                                    type: object
                                    required:
                                    - name
                                    x-kubernetes-validations:
                                    - rule: '!self.name.startsWith(''GALA_'')'
                                      message: 'must not begin with GALA_; use another name: the launcher configures its workers
                                        with these variables'
                                      fieldPath: .name
                                    - rule: '!(has(self.value) && has(self.valueFrom))'
                                      message: must not be set together with value; keep one of value and valueFrom
                                      fieldPath: .valueFrom
                                    properties:
                                      name:
                                        description: Name of the variable. Names that begin with GALA_ are reserved.
                                        type: string
                                        maxLength: 256
                                        minLength: 1
                                        pattern: ^[A-Za-z_][A-Za-z0-9_]*$
                                      value:
                                        description: The value.
                                        type: string
                                        maxLength: 32768
                                      valueFrom:
                                        description: Source of the value, instead of `value`.
                                        type: object
                                        x-kubernetes-validations:
                                        - rule: '[has(self.secretKeyRef), has(self.configMapKeyRef), has(self.fieldRef), has(self.resourceFieldRef)].exists_one(given,
                                            given)'
                                          message: must have exactly one of secretKeyRef, configMapKeyRef, fieldRef and resourceFieldRef;
                                            keep one of them
                                        properties:
                                          secretKeyRef:
                                            description: A key of a Secret.
                                            type: object
                                            required:
                                            - name
                                            - key
                                            properties:
                                              name:
                                                description: Name of the object, in the run's namespace.
                                                type: string
                                                maxLength: 253
                                                minLength: 1
                                                pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                              key:
                                                description: The key to read.
                                                type: string
                                                maxLength: 253
                                                minLength: 1
                                              optional:
                                                description: Start the pod even if the object or the key does not exist.
                                                type: boolean
                                                default: false
                                          configMapKeyRef:
                                            description: A key of a ConfigMap.
                                            type: object
                                            required:
                                            - name
                                            - key
                                            properties:
                                              name:
                                                description: Name of the object, in the run's namespace.
                                                type: string
                                                maxLength: 253
                                                minLength: 1
                                                pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                              key:
                                                description: The key to read.
                                                type: string
                                                maxLength: 253
                                                minLength: 1
                                              optional:
                                                description: Start the pod even if the object or the key does not exist.
                                                type: boolean
                                                default: false
                                          fieldRef:
                                            description: A field of the pod.
                                            type: object
                                            required:
                                            - fieldPath
                                            properties:
                                              fieldPath:
                                                description: Such as spec.nodeName, status.podIP or metadata.labels['gala.dev/rank'].
                                                type: string
                                                maxLength: 512
                                              apiVersion:
                                                description: The version of a Pod.
                                                type: string
                                                enum:
                                                - v1
                                          resourceFieldRef:
                                            description: A request or limit.
                                            type: object
                                            required:
                                            - resource
                                            properties:
                                              resource:
                                                description: The amount to read.
                                                type: string
                                                enum:
                                                - limits.cpu
                                                - limits.memory
                                                - limits.ephemeral-storage
                                                - requests.cpu
                                                - requests.memory
                                                - requests.ephemeral-storage
                                              containerName:
                                                description: The container; unset = the variable's.
                                                type: string
                                                maxLength: 63
                                                minLength: 1
                                                pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                              divisor:
                                                description: The unit, such as 1Mi; unset = 1.
                                                minimum: 0
                                                anyOf:
                                                - type: integer
                                                - type: string
                                                maxLength: 32
                                                pattern: ^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$
                                                x-kubernetes-int-or-string: true
                                  maxItems: 32
                                  x-kubernetes-list-map-keys:
                                  - name
                                  x-kubernetes-list-type: map
                                envFrom:
                                  description: Secrets and ConfigMaps of variables, after the learner's.
                                  type: array
                                  items:
                                    description: A Secret or ConfigMap whose keys become environment variables.
                                    type: object
                                    x-kubernetes-validations:
                                    - rule: has(self.secretRef) != has(self.configMapRef)
                                      message: must have exactly one of secretRef and configMapRef; keep one of the two
                                    - rule: '!has(self.prefix) || !self.prefix.startsWith(''GALA_'')'
                                      message: 'must not begin with GALA_; use another name: the launcher configures its workers
                                        with these variables'
                                      fieldPath: .prefix
                                    properties:
                                      secretRef:
                                        description: A Secret.
                                        type: object
                                        required:
                                        - name
                                        properties:
                                          name:
                                            description: Its name, in the run's namespace.
                                            type: string
                                            maxLength: 253
                                            minLength: 1
                                            pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                          optional:
                                            description: Start the pod even if it does not exist.
                                            type: boolean
                                            default: false
                                      configMapRef:
                                        description: A ConfigMap.
                                        type: object
                                        required:
                                        - name
                                        properties:
                                          name:
                                            description: Its name, in the run's namespace.
                                            type: string
                                            maxLength: 253
                                            minLength: 1
                                            pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                          optional:
                                            description: Start the pod even if it does not exist.
                                            type: boolean
                                            default: false
                                      prefix:
                                        description: Put before each key.
                                        type: string
                                        maxLength: 256
                                        minLength: 1
                                        pattern: ^[A-Za-z_][A-Za-z0-9_]*$
                                  maxItems: 16
                                imagePullPolicy:
                                  description: Unset = the learners'.
                                  type: string
                                  enum:
                                  - Always
                                  - IfNotPresent
                                  - Never
                                workingDir:
                                  description: Its working directory; unset = the image's.
                                  type: string
                                  maxLength: 1024
                                  pattern: ^(/([^/:.]|\.[^/:.]|\.\.[^/:])[^/:]*)+/?$
                                ports:
                                  description: Its ports. The run's NetworkPolicy does not open them to other pods.
                                  type: array
                                  items:
                                    description: A port that a container listens on.
                                    type: object
                                    required:
                                    - containerPort
                                    properties:
                                      containerPort:
                                        description: The port's number.
                                        type: integer
                                        minimum: 1
                                        maximum: 65535
                                      name:
                                        description: A name for probes and Services.
                                        type: string
                                        maxLength: 15
                                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                      protocol:
                                        description: Unset = TCP.
                                        type: string
                                        enum:
                                        - TCP
                                        - UDP
                                        - SCTP
                                  maxItems: 64
                                securityContext:
                                  description: Its user and confinement.
                                  type: object
                                  x-kubernetes-validations:
                                  - rule: '!has(self.runAsNonRoot) || self.runAsNonRoot == true'
                                    message: 'must be true; remove it: every pod is confined as the restricted Pod Security
                                      Standard requires'
                                    fieldPath: .runAsNonRoot
                                  - rule: '!has(self.allowPrivilegeEscalation) || self.allowPrivilegeEscalation == false'
                                    message: 'must be false; remove it: every pod is confined as the restricted Pod Security
                                      Standard requires'
                                    fieldPath: .allowPrivilegeEscalation
                                  - rule: '!has(self.privileged) || self.privileged == false'
                                    message: 'must be false; remove it: every pod is confined as the restricted Pod Security
                                      Standard requires'
                                    fieldPath: .privileged
                                  properties:
                                    runAsNonRoot:
                                      description: Only true. A container that sets it keeps its image's user, which must
                                        be a number.
                                      type: boolean
                                    seccompProfile:
                                      description: The seccomp profile.
                                      type: object
                                      required:
                                      - type
                                      properties:
                                        type:
                                          description: The container runtime's profile, which every pod has.
                                          type: string
                                          enum:
                                          - RuntimeDefault
                                    runAsUser:
                                      description: User id; never 0 (root). Unset = the learner's.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                    runAsGroup:
                                      description: Group id.
                                      type: integer
                                      minimum: 0
                                      maximum: 2147483647
                                    readOnlyRootFilesystem:
                                      description: Whether its image's files are read-only; unset = true.
                                      type: boolean
                                    allowPrivilegeEscalation:
                                      description: Only false.
                                      type: boolean
                                    privileged:
                                      description: Only false.
                                      type: boolean
                                    capabilities:
                                      description: Its capabilities; unset = none.
                                      type: object
                                      properties:
                                        add:
                                          description: Capabilities to keep.
                                          type: array
                                          default: []
                                          items:
                                            description: One entry.
                                            type: string
                                            enum:
                                            - NET_BIND_SERVICE
                                          maxItems: 1
                                        drop:
                                          description: All others are dropped in any case.
                                          type: array
                                          default: []
                                          items:
                                            description: One entry.
                                            type: string
                                            maxLength: 32
                                          maxItems: 64
                                stdin:
                                  description: Whether its standard input stays open.
                                  type: boolean
                                tty:
                                  description: Whether it has a terminal.
                                  type: boolean
                                terminationMessagePath:
                                  description: A file with the cause of its exit.
                                  type: string
                                  maxLength: 1024
                                  pattern: ^(/([^/:.]|\.[^/:.]|\.\.[^/:])[^/:]*)+/?$
                                terminationMessagePolicy:
                                  description: Unset = FallbackToLogsOnError, with which the run's status quotes its log.
                                  type: string
                                  enum:
                                  - File
                                  - FallbackToLogsOnError
                                restartPolicy:
                                  description: 'Always makes it a sidecar: it keeps running, is restarted when it exits, and
                                    ends with the pod.'
                                  type: string
                                  enum:
                                  - Always
                                resources:
                                  description: A sidecar's resources. Without cpu and memory, the operator requests small
                                    amounts.
                                  type: object
                                  properties:
                                    requests:
                                      description: Resources that the scheduler reserves for it.
                                      type: object
                                      default: {}
                                      maxProperties: 16
                                      additionalProperties:
                                        description: One entry.
                                        minimum: 0
                                        anyOf:
                                        - type: integer
                                        - type: string
                                        maxLength: 32
                                        pattern: ^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$
                                        x-kubernetes-int-or-string: true
                                    limits:
                                      description: 'Its maximum resources, and GPUs such as {nvidia.com/gpu: 1}.'
                                      type: object
                                      default: {}
                                      maxProperties: 16
                                      additionalProperties:
                                        description: One entry.
                                        minimum: 0
                                        anyOf:
                                        - type: integer
                                        - type: string
                                        maxLength: 32
                                        pattern: ^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$
                                        x-kubernetes-int-or-string: true
                                    claims:
                                      description: The resource claims whose devices it gets.
                                      type: array
                                      items:
                                        description: A container's use of one of the pod's resource claims.
                                        type: object
                                        required:
                                        - name
                                        properties:
                                          name:
                                            description: A name in the pod's resourceClaims, or in the worker's to share its
                                              GPUs.
                                            type: string
                                            maxLength: 63
                                            minLength: 1
                                            pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                          request:
                                            description: One request of the claim; unset = all.
                                            type: string
                                            maxLength: 63
                                            minLength: 1
                                            pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                      maxItems: 8
                                startupProbe:
                                  description: The next container starts once this has succeeded.
                                  type: object
                                  x-kubernetes-validations:
                                  - rule: '[has(self.tcpSocket), has(self.httpGet), has(self.grpc), has(self.exec)].exists_one(given,
                                      given)'
                                    message: must have exactly one of tcpSocket, httpGet, grpc and exec; keep one of them
                                  properties:
                                    tcpSocket:
                                      description: The port must accept a connection.
                                      type: object
                                      required:
                                      - port
                                      properties:
                                        port:
                                          description: The port's number, or its name in `ports`.
                                          minimum: 1
                                          maximum: 65535
                                          anyOf:
                                          - type: integer
                                          - type: string
                                          maxLength: 15
                                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                          x-kubernetes-int-or-string: true
                                    httpGet:
                                      description: The port must answer an HTTP request.
                                      type: object
                                      required:
                                      - port
                                      properties:
                                        port:
                                          description: The port's number, or its name in `ports`.
                                          minimum: 1
                                          maximum: 65535
                                          anyOf:
                                          - type: integer
                                          - type: string
                                          maxLength: 15
                                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                          x-kubernetes-int-or-string: true
                                        path:
                                          description: The request's path.
                                          type: string
                                          default: /
                                          maxLength: 1024
                                        scheme:
                                          description: Unset = HTTP.
                                          type: string
                                          enum:
                                          - HTTP
                                          - HTTPS
                                        httpHeaders:
                                          description: The request's headers.
                                          type: array
                                          items:
                                            description: A header of a request.
                                            type: object
                                            required:
                                            - name
                                            - value
                                            properties:
                                              name:
                                                description: Its name.
                                                type: string
                                                maxLength: 1024
                                              value:
                                                description: Its value.
                                                type: string
                                                maxLength: 1024
                                          maxItems: 16
                                    grpc:
                                      description: The port must answer gRPC's health check.
                                      type: object
                                      required:
                                      - port
                                      properties:
                                        port:
                                          description: The port's number.
                                          type: integer
                                          minimum: 1
                                          maximum: 65535
                                        service:
                                          description: The service to ask about.
                                          type: string
                                          maxLength: 1024
                                    exec:
                                      description: A command in the container must succeed.
                                      type: object
                                      required:
                                      - command
                                      properties:
                                        command:
                                          description: The program and its arguments.
                                          type: array
                                          items:
                                            description: One entry.
                                            type: string
                                            maxLength: 32768
                                          maxItems: 64
                                          minItems: 1
                                    initialDelaySeconds:
                                      description: Time before the first check; unset = 0.
                                      type: integer
                                      minimum: 0
                                      maximum: 2147483647
                                    periodSeconds:
                                      description: Time between checks; unset = 10.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                    timeoutSeconds:
                                      description: Timeout of a check; unset = 1.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                    failureThreshold:
                                      description: Failed checks in a row that count; unset = 3.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                    successThreshold:
                                      description: The same for passed checks; unset = 1.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                livenessProbe:
                                  description: The sidecar is restarted if this fails.
                                  type: object
                                  x-kubernetes-validations:
                                  - rule: '[has(self.tcpSocket), has(self.httpGet), has(self.grpc), has(self.exec)].exists_one(given,
                                      given)'
                                    message: must have exactly one of tcpSocket, httpGet, grpc and exec; keep one of them
                                  properties:
                                    tcpSocket:
                                      description: The port must accept a connection.
                                      type: object
                                      required:
                                      - port
                                      properties:
                                        port:
                                          description: The port's number, or its name in `ports`.
                                          minimum: 1
                                          maximum: 65535
                                          anyOf:
                                          - type: integer
                                          - type: string
                                          maxLength: 15
                                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                          x-kubernetes-int-or-string: true
                                    httpGet:
                                      description: The port must answer an HTTP request.
                                      type: object
                                      required:
                                      - port
                                      properties:
                                        port:
                                          description: The port's number, or its name in `ports`.
                                          minimum: 1
                                          maximum: 65535
                                          anyOf:
                                          - type: integer
                                          - type: string
                                          maxLength: 15
                                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                          x-kubernetes-int-or-string: true
                                        path:
                                          description: The request's path.
                                          type: string
                                          default: /
                                          maxLength: 1024
                                        scheme:
                                          description: Unset = HTTP.
                                          type: string
                                          enum:
                                          - HTTP
                                          - HTTPS
                                        httpHeaders:
                                          description: The request's headers.
                                          type: array
                                          items:
                                            description: A header of a request.
                                            type: object
                                            required:
                                            - name
                                            - value
                                            properties:
                                              name:
                                                description: Its name.
                                                type: string
                                                maxLength: 1024
                                              value:
                                                description: Its value.
                                                type: string
                                                maxLength: 1024
                                          maxItems: 16
                                    grpc:
                                      description: The port must answer gRPC's health check.
                                      type: object
                                      required:
                                      - port
                                      properties:
                                        port:
                                          description: The port's number.
                                          type: integer
                                          minimum: 1
                                          maximum: 65535
                                        service:
                                          description: The service to ask about.
                                          type: string
                                          maxLength: 1024
                                    exec:
                                      description: A command in the container must succeed.
                                      type: object
                                      required:
                                      - command
                                      properties:
                                        command:
                                          description: The program and its arguments.
                                          type: array
                                          items:
                                            description: One entry.
                                            type: string
                                            maxLength: 32768
                                          maxItems: 64
                                          minItems: 1
                                    initialDelaySeconds:
                                      description: Time before the first check; unset = 0.
                                      type: integer
                                      minimum: 0
                                      maximum: 2147483647
                                    periodSeconds:
                                      description: Time between checks; unset = 10.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                    timeoutSeconds:
                                      description: Timeout of a check; unset = 1.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                    failureThreshold:
                                      description: Failed checks in a row that count; unset = 3.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                    successThreshold:
                                      description: The same for passed checks; unset = 1.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                readinessProbe:
                                  description: The run's status says so while this fails.
                                  type: object
                                  x-kubernetes-validations:
                                  - rule: '[has(self.tcpSocket), has(self.httpGet), has(self.grpc), has(self.exec)].exists_one(given,
                                      given)'
                                    message: must have exactly one of tcpSocket, httpGet, grpc and exec; keep one of them
                                  properties:
                                    tcpSocket:
                                      description: The port must accept a connection.
                                      type: object
                                      required:
                                      - port
                                      properties:
                                        port:
                                          description: The port's number, or its name in `ports`.
                                          minimum: 1
                                          maximum: 65535
                                          anyOf:
                                          - type: integer
                                          - type: string
                                          maxLength: 15
                                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                          x-kubernetes-int-or-string: true
                                    httpGet:
                                      description: The port must answer an HTTP request.
                                      type: object
                                      required:
                                      - port
                                      properties:
                                        port:
                                          description: The port's number, or its name in `ports`.
                                          minimum: 1
                                          maximum: 65535
                                          anyOf:
                                          - type: integer
                                          - type: string
                                          maxLength: 15
                                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                          x-kubernetes-int-or-string: true
                                        path:
                                          description: The request's path.
                                          type: string
                                          default: /
                                          maxLength: 1024
                                        scheme:
                                          description: Unset = HTTP.
                                          type: string
                                          enum:
                                          - HTTP
                                          - HTTPS
                                        httpHeaders:
                                          description: The request's headers.
                                          type: array
                                          items:
                                            description: A header of a request.
                                            type: object
                                            required:
                                            - name
                                            - value
                                            properties:
                                              name:
                                                description: Its name.
                                                type: string
                                                maxLength: 1024
                                              value:
                                                description: Its value.
                                                type: string
                                                maxLength: 1024
                                          maxItems: 16
                                    grpc:
                                      description: The port must answer gRPC's health check.
                                      type: object
                                      required:
                                      - port
                                      properties:
                                        port:
                                          description: The port's number.
                                          type: integer
                                          minimum: 1
                                          maximum: 65535
                                        service:
                                          description: The service to ask about.
                                          type: string
                                          maxLength: 1024
                                    exec:
                                      description: A command in the container must succeed.
                                      type: object
                                      required:
                                      - command
                                      properties:
                                        command:
                                          description: The program and its arguments.
                                          type: array
                                          items:
                                            description: One entry.
                                            type: string
                                            maxLength: 32768
                                          maxItems: 64
                                          minItems: 1
                                    initialDelaySeconds:
                                      description: Time before the first check; unset = 0.
                                      type: integer
                                      minimum: 0
                                      maximum: 2147483647
                                    periodSeconds:
                                      description: Time between checks; unset = 10.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                    timeoutSeconds:
                                      description: Timeout of a check; unset = 1.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                    failureThreshold:
                                      description: Failed checks in a row that count; unset = 3.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                    successThreshold:
                                      description: The same for passed checks; unset = 1.
                                      type: integer
                                      minimum: 1
                                      maximum: 2147483647
                                lifecycle:
                                  description: A sidecar's hooks.
                                  type: object
                                  properties:
                                    postStart:
                                      description: Runs after each start.
                                      type: object
                                      x-kubernetes-validations:
                                      - rule: '[has(self.exec), has(self.httpGet), has(self.sleep)].exists_one(given, given)'
                                        message: must have exactly one of exec, httpGet and sleep; keep one of them
                                      properties:
                                        exec:
                                          description: A command in the container.
                                          type: object
                                          required:
                                          - command
                                          properties:
                                            command:
                                              description: The program and its arguments.
                                              type: array
                                              items:
                                                description: One entry.
                                                type: string
                                                maxLength: 32768
                                              maxItems: 64
                                              minItems: 1
                                        httpGet:
                                          description: An HTTP request.
                                          type: object
                                          required:
                                          - port
                                          properties:
                                            port:
                                              description: The port's number, or its name in `ports`.
                                              minimum: 1
                                              maximum: 65535
                                              anyOf:
                                              - type: integer
                                              - type: string
                                              maxLength: 15
                                              pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                              x-kubernetes-int-or-string: true
                                            path:
                                              description: The request's path.
                                              type: string
                                              default: /
                                              maxLength: 1024
                                            scheme:
                                              description: Unset = HTTP.
                                              type: string
                                              enum:
                                              - HTTP
                                              - HTTPS
                                            httpHeaders:
                                              description: The request's headers.
                                              type: array
                                              items:
                                                description: A header of a request.
                                                type: object
                                                required:
                                                - name
                                                - value
                                                properties:
                                                  name:
                                                    description: Its name.
                                                    type: string
                                                    maxLength: 1024
                                                  value:
                                                    description: Its value.
                                                    type: string
                                                    maxLength: 1024
                                              maxItems: 16
                                        sleep:
                                          description: A pause; it needs Kubernetes 1.30.
                                          type: object
                                          required:
                                          - seconds
                                          properties:
                                            seconds:
                                              description: Its length.
                                              type: integer
                                              minimum: 1
                                              maximum: 2147483647
                                    preStop:
                                      description: Runs before it is stopped.
                                      type: object
                                      x-kubernetes-validations:
                                      - rule: '[has(self.exec), has(self.httpGet), has(self.sleep)].exists_one(given, given)'
                                        message: must have exactly one of exec, httpGet and sleep; keep one of them
                                      properties:
                                        exec:
                                          description: A command in the container.
                                          type: object
                                          required:
                                          - command
                                          properties:
                                            command:
                                              description: The program and its arguments.
                                              type: array
                                              items:
                                                description: One entry.
                                                type: string
                                                maxLength: 32768
                                              maxItems: 64
                                              minItems: 1
                                        httpGet:
                                          description: An HTTP request.
                                          type: object
                                          required:
                                          - port
                                          properties:
                                            port:
                                              description: The port's number, or its name in `ports`.
                                              minimum: 1
                                              maximum: 65535
                                              anyOf:
                                              - type: integer
                                              - type: string
                                              maxLength: 15
                                              pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                              x-kubernetes-int-or-string: true
                                            path:
                                              description: The request's path.
                                              type: string
                                              default: /
                                              maxLength: 1024
                                            scheme:
                                              description: Unset = HTTP.
                                              type: string
                                              enum:
                                              - HTTP
                                              - HTTPS
                                            httpHeaders:
                                              description: The request's headers.
                                              type: array
                                              items:
                                                description: A header of a request.
                                                type: object
                                                required:
                                                - name
                                                - value
                                                properties:
                                                  name:
                                                    description: Its name.
                                                    type: string
                                                    maxLength: 1024
                                                  value:
                                                    description: Its value.
                                                    type: string
                                                    maxLength: 1024
                                              maxItems: 16
                                        sleep:
                                          description: A pause; it needs Kubernetes 1.30.
                                          type: object
                                          required:
                                          - seconds
                                          properties:
                                            seconds:
                                              description: Its length.
                                              type: integer
                                              minimum: 1
                                              maximum: 2147483647
                            maxItems: 8
                            x-kubernetes-list-map-keys:
                            - name
                            x-kubernetes-list-type: map
                          resourceClaims:
                            description: Claims on devices that only sidecars use.
                            type: array
                            items:
                              description: A claim on GPUs through Dynamic Resource Allocation, as in a Pod's spec.
                              type: object
                              required:
                              - name
                              x-kubernetes-validations:
                              - rule: has(self.resourceClaimTemplateName) != has(self.resourceClaimName)
                                message: must have exactly one of resourceClaimTemplateName and resourceClaimName; name a
                                  template to give each pod its own GPUs
                              properties:
                                name:
                                  description: Name of the claim within the pod.
                                  type: string
                                  maxLength: 63
                                  minLength: 1
                                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                                resourceClaimTemplateName:
                                  description: 'A ResourceClaimTemplate in the run''s namespace: each pod gets GPUs of its
                                    own.'
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                  pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                                resourceClaimName:
                                  description: 'A ResourceClaim in the run''s namespace: all pods share its GPUs, on their
                                    node.'
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                  pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                            maxItems: 8
                            x-kubernetes-list-map-keys:
                            - name
                            x-kubernetes-list-type: map
                          dnsConfig:
                            description: Additions to /etc/resolv.conf.
                            type: object
                            properties:
                              nameservers:
                                description: IP addresses of servers, which follow the cluster's.
                                type: array
                                default: []
                                items:
                                  description: One entry.
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                maxItems: 3
                              searches:
                                description: Search domains.
                                type: array
                                default: []
                                items:
                                  description: One entry.
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                maxItems: 32
                              options:
                                description: Resolver options.
                                type: array
                                default: []
                                items:
                                  description: An option of the resolver.
                                  type: object
                                  required:
                                  - name
                                  properties:
                                    name:
                                      description: Its name, such as ndots.
                                      type: string
                                      maxLength: 253
                                      minLength: 1
                                    value:
                                      description: Its value.
                                      type: string
                                      maxLength: 253
                                      minLength: 1
                                maxItems: 16
                          hostAliases:
                            description: Additions to /etc/hosts.
                            type: array
                            items:
                              description: A line of the pods' /etc/hosts.
                              type: object
                              required:
                              - ip
                              - hostnames
                              properties:
                                ip:
                                  description: The IP address.
                                  type: string
                                  maxLength: 253
                                  minLength: 1
                                hostnames:
                                  description: Its names.
                                  type: array
                                  items:
                                    description: One entry.
                                    type: string
                                    maxLength: 253
                                    minLength: 1
                                  maxItems: 32
                                  minItems: 1
                            maxItems: 32
              code:
                description: The user's files and pip requirements.
                type: object
                properties:
                  path:
                    description: The folder to ship, relative to the GalaRun's file; .gitignore is respected. It is the learners'
                      working directory. Unset = only the local modules that the spec names, and those that they import.
                    type: string
                    maxLength: 1024
                    minLength: 1
                  requirements:
                    description: pip requirements, such as minigrid>=3, installed when a pod starts.
                    type: array
                    items:
                      description: One entry.
                      type: string
                      maxLength: 512
                      minLength: 1
                    maxItems: 128
                  requirementsFile:
                    description: A pip requirements file, such as requirements.txt, inside path and relative to it; without
                      path, to the folder of the GalaRun's file.
                    type: string
                    maxLength: 1024
                    minLength: 1
                  bundle:
                    description: The packed files. `gala submit` writes this section.
                    type: object
                    required:
                    - sha256
                    x-kubernetes-validations:
                    - rule: '!(has(self.secretName) && has(self.configMapName))'
                      message: must be unset when secretName is set; remove it
                      fieldPath: .configMapName
                    x-kubernetes-map-type: atomic
                    properties:
                      sha256:
                        description: SHA-256 of the bundle. A pod refuses a bundle with another hash.
                        type: string
                        maxLength: 64
                        pattern: ^[0-9a-f]{64}$
                      secretName:
                        description: The Secret that holds the bundle. Unset = it is in a ConfigMap or the run's storage.
                        type: string
                        maxLength: 253
                        minLength: 1
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                      configMapName:
                        description: A ConfigMap that holds the bundle instead, which the role `view` can read.
                        type: string
                        maxLength: 253
                        minLength: 1
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                      parts:
                        description: 'Number of objects that the bundle is split over: <name>, <name>-1 and so on. Unset =
                          1.'
                        type: integer
                        minimum: 1
                        maximum: 5
              storage:
                description: Object storage for checkpoints, metrics, logs, models and the report. Unset = the operator's
                  default, if it has one.
                type: object
                required:
                - uri
                properties:
                  uri:
                    description: s3://, gs:// or az:// with a bucket and an optional prefix, or file:// with an absolute path.
                      The run is kept under <uri>/<name>/, with the layout of a local run folder.
                    type: string
                    maxLength: 512
                    pattern: ^((s3|gs|az)://[A-Za-z0-9][-._A-Za-z0-9]*(/[^?#\s]*)?|file:///[^?#]+)$
                    x-kubernetes-validations:
                    - rule: self == oldSelf
                      message: 'is immutable: make a new run with another name to change it; policy.pretrained starts it from
                        this one''s model'
                  secretName:
                    description: Secret in the run's namespace whose keys are the provider's environment variables, such as
                      AWS_ACCESS_KEY_ID. Unset = worker.env or the pod's workload identity. `gala run` uses its own environment.
                    type: string
                    maxLength: 253
                    minLength: 1
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
              callbacks:
                description: Classes that each learner calls after its rollouts and updates, in this order.
                type: array
                items:
                  description: A class of the user's that runs inside each learner.
                  type: object
                  required:
                  - id
                  properties:
                    id:
                      description: package.module:name of a class with any of the methods on_start, on_rollout, on_update,
                        on_end and training_rewards.
                      type: string
                      maxLength: 253
                      pattern: ^[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*$
                    kwargs:
                      description: Keyword arguments for the callback's constructor.
                      type: object
                      default: {}
                      maxProperties: 64
                      x-kubernetes-preserve-unknown-fields: true
                maxItems: 16
              tracking:
                description: Experiment trackers that receive the settings, curves, scores and final model.
                type: object
                x-kubernetes-validations:
                - rule: has(self.mlflow) || has(self.wandb)
                  message: 'must be set, unless wandb is; name a tracker, such as mlflow: {uri: ''http://mlflow:5000''} or
                    wandb: {}'
                  fieldPath: .mlflow
                properties:
                  mlflow:
                    description: Report to MLflow. {} takes the defaults.
                    type: object
                    properties:
                      uri:
                        description: The tracking URI, such as http://mlflow:5000. Unset = MLFLOW_TRACKING_URI.
                        type: string
                        maxLength: 512
                        pattern: ^(databricks|[a-z][-+.a-z0-9]*:[^@?#\s]+)$
                      experiment:
                        description: The experiment's name; it is created if need be. Unset = MLFLOW_EXPERIMENT_NAME, or else
                          gala.
                        type: string
                        maxLength: 128
                        minLength: 1
                  wandb:
                    description: Report to Weights & Biases. {} takes the defaults.
                    type: object
                    properties:
                      project:
                        description: The project. Unset = WANDB_PROJECT, or else gala.
                        type: string
                        maxLength: 128
                        minLength: 1
                      entity:
                        description: The team or user. Unset = WANDB_ENTITY, or else the account's default.
                        type: string
                        maxLength: 128
                        minLength: 1
                  secretName:
                    description: Secret in the run's namespace whose keys are the trackers' environment variables, such as
                      MLFLOW_TRACKING_TOKEN or WANDB_API_KEY. `gala run` uses its own environment.
                    type: string
                    maxLength: 253
                    minLength: 1
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
              supervision:
                description: Timeouts and restarts of simulators. A change applies from each learner's next start.
                type: object
                properties:
                  stepTimeoutSeconds:
                    description: Longest time for a step of a simulator in a worker process, with the reset that follows it.
                      The process is then restarted. Unset = 300 plus gossip.peerTimeoutSeconds.
                    type: number
                    minimum: 0
                    maximum: 1000000
                    exclusiveMinimum: true
                  startTimeoutSeconds:
                    description: Longest time for which a simulator that cannot connect to its server is tried again, and
                      for the creation and first reset of one in a worker process. Unset = 1800 in training, and 300 in evaluations.
                    type: number
                    minimum: 0
                    maximum: 1000000
                    exclusiveMinimum: true
                  sharedServers:
                    description: 'true = several simulators may be connected to one server, since they cannot affect each
                      other there: each has a world of its own, or it serves licences or data. Unset = such a run is refused.'
                    type: boolean
                  maxRestarts:
                    description: Restarts of one worker process that its later episodes and steps have not made up for. The
                      next failure ends the learner. 0 = no restarts.
                    type: integer
                    default: 10
                    minimum: 0
                    maximum: 1000000
                  failurePenalty:
                    description: 'For engines that the agent can crash: a step in which a worker process fails ends its episode
                      with minus this reward, in training and in evaluations. Batches and games refuse it. Unset = the episode
                      is cut off, and the run stops if its actions turn out to cause failures.'
                    type: number
                    minimum: 0
                    maximum: 1000000000.0
              checkpoint:
                description: Checkpoint schedule and storage.
                type: object
                default:
                  everySteps: 1000000
                  everySeconds: 300
                  keep: 2
                properties:
                  everySteps:
                    description: Save a checkpoint each time the run's steps pass a multiple of this.
                    type: integer
                    default: 1000000
                    minimum: 1
                    maximum: 1000000000000000
                  everySeconds:
                    description: Also save a checkpoint when a learner's last one is this many seconds old, however slow its
                      environment is. 0 = never, only by everySteps. null means the same, but client-side kubectl apply drops
                      it.
                    type: integer
                    nullable: true
                    default: 300
                    minimum: 0
                    maximum: 2147483647
                  keep:
                    description: Checkpoints kept per learner.
                    type: integer
                    default: 2
                    minimum: 1
                    maximum: 1000
                  volume:
                    description: Volume for checkpoints in a cluster. Unset = a claim of 10Gi for each pod, unless the run
                      has storage. `gala run` keeps checkpoints in the run's folder.
                    type: object
                    x-kubernetes-validations:
                    - rule: '!(has(self.size) && has(self.claimName))'
                      message: must have at most one of size and claimName; give a size for a claim per pod, or the name of
                        an existing claim
                    - rule: '!has(self.ephemeral) || !self.ephemeral || !(has(self.size) || has(self.storageClassName) ||
                        has(self.accessMode) || has(self.claimName))'
                      message: cannot be true together with another field of the volume; an ephemeral run has no claims; remove
                        the other fields, or this one
                      fieldPath: .ephemeral
                    - rule: '!(has(self.storageClassName) && has(self.claimName))'
                      message: must be unset when claimName is set; an existing claim has its storage class already; remove
                        it
                      fieldPath: .storageClassName
                    - rule: '!(has(self.accessMode) && has(self.claimName))'
                      message: must be unset when claimName is set; an existing claim has its access mode already; remove
                        it
                      fieldPath: .accessMode
                    properties:
                      size:
                        description: Size of the claim that is created for each pod; unset = 10Gi.
                        minimum: 0
                        anyOf:
                        - type: integer
                        - type: string
                        maxLength: 32
                        pattern: ^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$
                        x-kubernetes-int-or-string: true
                      storageClassName:
                        description: StorageClass of those claims; unset = the cluster's default.
                        type: string
                        maxLength: 253
                        minLength: 1
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                      accessMode:
                        description: Access mode of those claims; unset = ReadWriteOnce.
                        type: string
                        enum:
                        - ReadWriteOnce
                        - ReadWriteOncePod
                        - ReadWriteMany
                      claimName:
                        description: An existing ReadWriteMany claim that all learners share, with a folder for each.
                        type: string
                        maxLength: 253
                        minLength: 1
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                      ephemeral:
                        description: Create no claims. Without storage, a suspension or the loss of all pods then deletes
                          the training, and the final model goes with its pod.
                        type: boolean
              evaluation:
                description: Evaluation schedule and score thresholds.
                type: object
                default:
                  everySteps: 1000000
                x-kubernetes-validations:
                - rule: '!has(self.servers) || self.servers > 0 || !(has(self.stopAtReturn) || has(self.patience))'
                  message: must be greater than 0 when stopAtReturn or patience is set; reserve a server for the periodic
                    evaluations that they need, or remove them
                  fieldPath: .servers
                - rule: '!has(self.failIfLimitBroken) || !self.failIfLimitBroken || (has(self.limits) && size(self.limits)
                    > 0)'
                  message: 'needs limits; declare them, such as [{key: peak, atMost: 0.95}], or remove it'
                  fieldPath: .failIfLimitBroken
                properties:
                  everySteps:
                    description: Evaluate each time the run's steps pass a multiple of this. 0 = only at the end. null means
                      the same, but client-side kubectl apply drops it.
                    type: integer
                    nullable: true
                    default: 1000000
                    minimum: 0
                    maximum: 1000000000000000
                  episodes:
                    description: Episodes per evaluation. A batched environment rounds it up to a multiple of its simulators.
                      Unset = 10; the final greedy evaluation plays up to 500 if they take at most 30% of the training's time
                      and 60 s.
                    type: integer
                    minimum: 1
                    maximum: 10000
                  maxTimeShare:
                    description: Largest share of a learner's time during which its periodic evaluations run, once they have
                      taken 30 s. An evaluation that is due waits until the share allows it. 1 = no limit. Unset = 0.1.
                    type: number
                    minimum: 0
                    maximum: 1
                    exclusiveMinimum: true
                  minReturn:
                    description: Mean greedy return (raw score) that the final model must reach for the run to succeed; below
                      it the run fails, in a cluster with the reason ScoreTooLow. Unset = no minimum.
                    type: number
                    minimum: -1000000000000
                    maximum: 1000000000000
                  failIfWorse:
                    description: The run fails, as below minReturn, if the final model is worse than environment.controller
                      or breaks limits more, or if their comparison is incomplete. Unset = each gives only a notice.
                    type: boolean
                  limits:
                    description: Limits on numbers in `info`. GALA-MB learns to keep them; other algorithms only count their
                      breaches. The final evaluation reports how often, how far and how long the model and the controller
                      break each.
                    type: array
                    items:
                      description: Bounds that a number in `info` must keep at every step.
                      type: object
                      required:
                      - key
                      x-kubernetes-validations:
                      - rule: has(self.atMost) || has(self.atLeast)
                        message: 'must have atMost or atLeast; give a bound, such as atMost: 0.95'
                      - rule: '!has(self.atMost) || !has(self.atLeast) || self.atLeast <= self.atMost'
                        message: must not exceed atMost; swap them
                        fieldPath: .atLeast
                      properties:
                        key:
                          description: Its name, as in environment.infoKeys. The bounds hold for each number of an array or
                            a dictionary.
                          type: string
                          maxLength: 64
                          minLength: 1
                        atMost:
                          description: The highest value that keeps the limit.
                          type: number
                          minimum: -1000000000000000
                          maximum: 1000000000000000
                        atLeast:
                          description: The lowest value that keeps the limit.
                          type: number
                          minimum: -1000000000000000
                          maximum: 1000000000000000
                    maxItems: 16
                    x-kubernetes-list-map-keys:
                    - key
                    x-kubernetes-list-type: map
                  failIfLimitBroken:
                    description: The run fails, as below minReturn, unless the final model keeps all limits in every episode,
                      whatever a controller does. Unset = a broken limit gives only a notice.
                    type: boolean
                  stopAtReturn:
                    description: The run ends before totalSteps as soon as an evaluation's mean greedy return (raw score)
                      is at least this; everySteps sets the evaluation interval. Unset = no score ends the run.
                    type: number
                    minimum: -1000000000000
                    maximum: 1000000000000
                  patience:
                    description: The run ends before totalSteps once this many evaluations in a row have not beaten the best
                      mean greedy return so far. Unset = a run that has stopped improving trains on.
                    type: integer
                    minimum: 1
                    maximum: 100
                  gpu:
                    description: In a cluster, whether the final model is evaluated in a pod with a GPU. Unset = if a learner
                      finds that its environment uses one, or one of the environment's kwargs names cuda.
                    type: boolean
                  servers:
                    description: Simulator servers that are reserved for periodic evaluations. Their dense_simulator_index
                      follows those of the training, and only one learner evaluates. 0 = only the final model is evaluated,
                      on the training's servers. Unset = 0 if the training's simulators connect to a server; otherwise evaluations
                      take the training's indices.
                    type: integer
                    minimum: 0
                    maximum: 1024
                  parallel:
                    description: 'true = episodes are played side by side, in up to as many simulators as a learner has: their
                      instances share no server, and no episode depends on earlier ones. false = in turn. A batched environment
                      always plays its whole scene. Unset = side by side only for Atari, Gymnasium''s tasks and tasks by index.'
                    type: boolean
                  kwargs:
                    description: Keyword arguments for the environment in evaluations, such as other data than in training.
                      Each replaces the one of the same name in environment.kwargs. The spaces must stay the same.
                    type: object
                    maxProperties: 64
                    additionalProperties:
                      description: One entry.
                      nullable: true
                      x-kubernetes-preserve-unknown-fields: true
              diagnostics:
                description: Recordings for analysing gossip.
                type: object
                default:
                  maxSnapshots: 200
                properties:
                  everyUpdates:
                    description: Updates between two snapshots of a learner's parameters and gradient; also enables a trace
                      of all updates. The epsilon-ball and gradient-correlation figures need both. Unset = no recording.
                    type: integer
                    minimum: 1
                    maximum: 1000000
                  maxSnapshots:
                    description: Maximum snapshots per learner; beyond it, every second one is dropped.
                    type: integer
                    default: 200
                    minimum: 2
                    maximum: 10000
              runPolicy:
                description: Suspension, failure handling and cleanup.
                type: object
                default:
                  suspend: false
                  backoffLimit: 6
                  minLearners: 1
                  cleanPodPolicy: Running
                properties:
                  suspend:
                    description: Checkpoint and stop all learners until this is false again.
                    type: boolean
                    default: false
                  finishAtSteps:
                    description: The run ends with its final model at these steps, or at once if it is past them. Unlike a
                      lower totalSteps, it leaves the schedules as they are. Unset = at totalSteps.
                    type: integer
                    minimum: 1
                    maximum: 1000000000000000
                  backoffLimit:
                    description: Restarts of one learner before the run continues without it. Disruptions by the cluster do
                      not count, and ten minutes without a failure reset the count.
                    type: integer
                    default: 6
                    minimum: 0
                    maximum: 1000
                  minLearners:
                    description: The run fails when fewer learners than this remain after the others have used up their restarts.
                    type: integer
                    default: 1
                    minimum: 1
                    maximum: 1024
                  lostNodeSeconds:
                    description: Seconds from Kubernetes noticing that a node is lost until the run's pods and claims on it
                      are replaced. The only copy of the training is never given up. 0 = never. Unset = 60.
                    type: integer
                    minimum: 0
                    maximum: 2147483647
                  gangTimeoutSeconds:
                    description: Seconds until a run that finds no room for all the pods that it needs releases the others
                      and tries again. 0 = never. Unset = 300, or 15 if a quota refuses a run that has not trained.
                    type: integer
                    minimum: 0
                    maximum: 86400
                  activeDeadlineSeconds:
                    description: Seconds that the run may be active, outside a queue, before it fails; unset = no limit.
                    type: integer
                    minimum: 1
                    maximum: 2147483647
                  ttlSecondsAfterFinished:
                    description: Delete the run from the cluster this many seconds (at least 10) after it ends; unset = never.
                    type: integer
                    minimum: 0
                    maximum: 2147483647
                  cleanPodPolicy:
                    description: 'Pods to delete when the run ends. None: only those whose learner is still running. Running:
                      also those with a running sidecar. All: every pod. Otherwise terminated pods are kept for their logs,
                      and the results pod for `gala fetch`.'
                    type: string
                    default: Running
                    enum:
                    - None
                    - Running
                    - All
              commonMetadata:
                description: Labels and annotations of all the run's objects in a cluster, such as the label app.
                type: object
                x-kubernetes-validations:
                - rule: self.labels.all(key, !key.startsWith('gala.dev/'))
                  message: 'must not have keys under gala.dev/; use another prefix: the operator identifies its objects by
                    these keys'
                  fieldPath: .labels
                - rule: self.annotations.all(key, !key.startsWith('gala.dev/'))
                  message: 'must not have keys under gala.dev/; use another prefix: the operator identifies its objects by
                    these keys'
                  fieldPath: .annotations
                - rule: self.annotations.all(key, !key.startsWith('container.apparmor.security.beta.kubernetes.io/') && !key.startsWith('container.seccomp.security.alpha.kubernetes.io/')
                    && !key.startsWith('seccomp.security.alpha.kubernetes.io/'))
                  message: 'must not choose AppArmor or seccomp profiles; remove them: every pod is confined as the restricted
                    Pod Security Standard requires'
                  fieldPath: .annotations
                properties:
                  labels:
                    description: Labels. Keys under gala.dev/ are reserved for the operator.
                    type: object
                    default: {}
                    maxProperties: 64
                    additionalProperties:
                      description: One entry.
                      type: string
                      maxLength: 63
                      pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                  annotations:
                    description: Annotations. Keys under gala.dev/ are reserved for the operator.
                    type: object
                    default: {}
                    maxProperties: 64
                    additionalProperties:
                      description: One entry.
                      type: string
                      maxLength: 4096
          status:
            description: Observed state of the run. Written only by the operator.
            type: object
            properties:
              state:
                description: 'State of the run: Pending, Starting, Running, Degraded, Suspended, Succeeded, Failed.'
                type: string
                maxLength: 64
              message:
                description: Explanation of the state.
                type: string
                maxLength: 1024
              observedGeneration:
                description: Generation of the spec that this status reflects.
                type: integer
                format: int64
              conditions:
                description: 'Conditions of the run: Accepted, PodsReady, RingFormed, GPUsInUse, CPUSufficient, StorageAvailable,
                  LearnersHealthy, NoticesReported, Progressing, Suspended, Succeeded, Failed, ModelAvailable, Reconciling,
                  Stalled.'
                type: array
                items:
                  description: One condition.
                  type: object
                  required:
                  - type
                  - status
                  - lastTransitionTime
                  - reason
                  - message
                  properties:
                    type:
                      description: Condition type, such as Accepted or RingFormed.
                      type: string
                      maxLength: 316
                      minLength: 1
                    status:
                      description: Whether the condition holds.
                      type: string
                      enum:
                      - 'True'
                      - 'False'
                      - Unknown
                    observedGeneration:
                      description: Generation of the spec that this condition reflects.
                      type: integer
                      minimum: 0
                      format: int64
                    lastTransitionTime:
                      description: Time at which the condition's status last changed.
                      type: string
                      format: date-time
                    reason:
                      description: Machine-readable reason, in CamelCase.
                      type: string
                      maxLength: 1024
                      pattern: ^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$
                    message:
                      description: Human-readable explanation.
                      type: string
                      maxLength: 32768
                maxItems: 32
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              learners:
                description: Number of learners in the current plan.
                type: integer
                minimum: 0
                format: int32
              readyLearners:
                description: Number of learners that are ready.
                type: integer
                minimum: 0
                format: int32
              ready:
                description: readyLearners out of learners, such as 3/4.
                type: string
                maxLength: 16
              selector:
                description: Label selector of the learners' pods, for the scale subresource.
                type: string
                maxLength: 1024
              originalUID:
                description: 'For a restored run: the UID that it started with, which its labels, files and trackers keep.'
                type: string
                maxLength: 63
              epoch:
                description: Epoch of the current plan; it increases when the plan changes.
                type: integer
                minimum: 0
                format: int64
              steps:
                description: Environment steps so far, over all learners.
                type: integer
                minimum: 0
                format: int64
              stepsPerSecond:
                description: Environment steps per second, over all learners.
                type: number
              sentBytesPerSecond:
                description: Payload that all learners send to each other, in bytes per second.
                type: number
              meanReturn:
                description: Mean return of the run's recent training episodes.
                type: number
              successRate:
                description: Share of recent episodes that ended with is_success, over all learners.
                type: number
              disagreement:
                description: Largest relative distance between a learner's parameters and a neighbour's.
                type: number
              algorithm:
                description: 'The algorithm: spec.algorithm, or the one that suits the task.'
                type: string
              simulators:
                description: Each learner's simulators, if the learners share a batch. Scaling keeps them.
                type: integer
                minimum: 0
                format: int32
              conventions:
                description: Version of the rules by which the environment's spaces become a network and actions. A run keeps
                  the one that it started with; absent = 1.
                type: integer
                minimum: 1
                format: int32
              storage:
                description: 'The run''s storage: spec.storage, or the operator''s default when the run was created. Absent
                  = none.'
                type: object
                properties:
                  uri:
                    description: The run is kept under <uri>/<name>/.
                    type: string
                    maxLength: 1024
                  secretName:
                    description: Secret with the credentials.
                    type: string
                    maxLength: 253
              claimsByDefault:
                description: Whether the run gets claims if it has neither storage nor a volume; absent = an earlier operator
                  started it.
                type: boolean
              protections:
                description: 'MutualTLS: gossip is encrypted. OperatorOnly: supervisors obey only the operator. TokenRequired:
                  files are served only with the run''s token. HTTPS: tokens and files travel under TLS. A run keeps those
                  that it started with; absent = it started under an earlier operator.'
                type: array
                items:
                  description: A protection.
                  type: string
                  maxLength: 64
                maxItems: 16
              mode:
                description: How the learners update, step and mix, with the cause of each fallback.
                type: string
                maxLength: 300
              network:
                description: The policy network and its number of parameters.
                type: string
                maxLength: 300
              notices:
                description: Notices of the learners and of the final evaluation, oldest first, such as that episodes never
                  end.
                type: array
                items:
                  description: A notice.
                  type: string
                  maxLength: 600
                maxItems: 16
              lostSteps:
                description: 'GALA-SAC: the run''s steps that no replay buffer has any more; absent = 0.'
                type: integer
                minimum: 0
                format: int64
              noticeKinds:
                description: The kind of each notice, in CamelCase. Absent if all are General.
                type: array
                items:
                  description: A kind.
                  type: string
                  maxLength: 64
                maxItems: 16
              complaints:
                description: Operations of the learners that fail at present, such as checkpoints.
                type: array
                items:
                  description: One kind of complaint.
                  type: object
                  required:
                  - kind
                  properties:
                    kind:
                      description: The kind, in CamelCase, such as CheckpointFailed.
                      type: string
                      maxLength: 64
                    message:
                      description: The name and the words of one of the learners.
                      type: string
                      maxLength: 600
                    ranks:
                      description: Ranks of the learners that have it.
                      type: array
                      items:
                        description: A rank.
                        type: integer
                        minimum: 0
                        format: int32
                      maxItems: 1024
                maxItems: 8
              rollbacks:
                description: Number of times that the run's training went back; absent = never.
                type: integer
                minimum: 0
                format: int32
              lastRollback:
                description: The last time that it went back.
                type: object
                properties:
                  fromSteps:
                    description: Environment steps of the run when they were last collected before it.
                    type: integer
                    minimum: 0
                    format: int64
                  toSteps:
                    description: Environment steps from which the run continued.
                    type: integer
                    minimum: 0
                    format: int64
                  reason:
                    description: NoCheckpoint, OldCheckpoint, CheckpointsFailed, or Restarted if unknown.
                    type: string
                    maxLength: 64
                  message:
                    description: Human-readable explanation.
                    type: string
                    maxLength: 1024
                  time:
                    description: Time at which it was found.
                    type: string
                    format: date-time
              endsAtSteps:
                description: Step count at which the run ends early. The cause is one of the next three fields, or else runPolicy.finishAtSteps.
                type: integer
                minimum: 0
                format: int64
              endsAtReturn:
                description: Value of evaluation.stopAtReturn when it was reached.
                type: number
              endsAtPatience:
                description: Value of evaluation.patience when it was used up.
                type: integer
                minimum: 0
                format: int32
              endsAtCallback:
                description: The callback that asked to end the run.
                type: string
                maxLength: 300
              progressTime:
                description: Time at which the training figures were collected.
                type: string
                format: date-time
              progressSeconds:
                description: Interval at which the operator refreshes those figures while they change.
                type: integer
                minimum: 0
                format: int32
              startTime:
                description: Time at which the run was started or last resumed.
                type: string
                format: date-time
              finishingTime:
                description: Time at which the first learner finished.
                type: string
                format: date-time
              completionTime:
                description: Time at which the run ended.
                type: string
                format: date-time
              learnerStatuses:
                description: Status of each learner.
                type: array
                items:
                  description: One learner.
                  type: object
                  required:
                  - rank
                  - state
                  properties:
                    rank:
                      description: Rank of the learner, from 0.
                      type: integer
                      minimum: 0
                      format: int32
                    state:
                      description: 'State of the learner: pending, starting, training, waiting, stopping, finished, backing
                        off, failed, lost.'
                      type: string
                      maxLength: 64
                    ready:
                      description: Whether the learner is ready.
                      type: boolean
                    pod:
                      description: Its pod, if learners share pods; absent = <run>-<rank>.
                      type: string
                      maxLength: 253
                    node:
                      description: Node of its pod; absent while it has none.
                      type: string
                      maxLength: 253
                    device:
                      description: Device that it computes on, such as cpu or cuda:0.
                      type: string
                      maxLength: 64
                    gpuProblem:
                      description: Reason why the GPU that it requested is unused.
                      type: string
                      maxLength: 300
                    steps:
                      description: Environment steps of this learner.
                      type: integer
                      minimum: 0
                      format: int64
                    pendingSteps:
                      description: Its steps in a rollout in progress, which count once they are learned from.
                      type: integer
                      minimum: 0
                      format: int64
                    discardedSteps:
                      description: Its steps in parameters that were lost or replaced; absent = 0.
                      type: integer
                      minimum: 0
                      format: int64
                    stepsPerSecond:
                      description: Environment steps per second of this learner.
                      type: number
                    simulatorRestarts:
                      description: Restarts of its simulators' processes since it started; absent = 0.
                      type: integer
                      minimum: 0
                      format: int64
                    lastSimulatorFailure:
                      description: The cause of the last one.
                      type: string
                      maxLength: 120
                    sentBytesPerSecond:
                      description: Payload that it sends to other ranks, in bytes per second.
                      type: number
                    meanReturn:
                      description: Mean return of its recent episodes.
                      type: number
                    staleness:
                      description: 'Updates between receiving and mixing the last parameters; A3C, IMPALA: mean age, in updates.'
                      type: integer
                      minimum: 0
                      format: int64
                    disagreement:
                      description: Relative distance of its parameters from its neighbours'.
                      type: number
                    timeShares:
                      description: Shares of its recent wall time, each from 0 to 1.
                      type: object
                      properties:
                        simulators:
                          description: Share of simulators.
                          type: number
                        acting:
                          description: Share of acting.
                          type: number
                        learning:
                          description: Share of learning.
                          type: number
                        gossip:
                          description: Share of gossip.
                          type: number
                    gpuUtilization:
                      description: Utilisation of its GPU by all processes, from 0 to 1.
                      type: number
                    stall:
                      description: Present while it is ready but is not seen to train.
                      type: object
                      properties:
                        reason:
                          description: NoSteps, or NoAnswer to the operator's polls.
                          type: string
                          maxLength: 64
                        time:
                          description: Time at which it began.
                          type: string
                          format: date-time
                    isolated:
                      description: True while it receives from no other learner; otherwise absent.
                      type: boolean
                    incarnation:
                      description: Its last process that was known to have the run's training.
                      type: integer
                      minimum: 0
                      format: int64
                    failures:
                      description: Number of failures, as runPolicy.backoffLimit counts them.
                      type: integer
                      minimum: 0
                      format: int32
                    lastFailure:
                      description: Most recent failure.
                      type: object
                      properties:
                        podUID:
                          description: UID of the pod.
                          type: string
                          maxLength: 128
                        reason:
                          description: Reason, such as OOMKilled, Misconfigured or Error.
                          type: string
                          maxLength: 256
                        message:
                          description: Last line of the pod's log, and its exit code.
                          type: string
                          maxLength: 1024
                        time:
                          description: Time at which the pod ended.
                          type: string
                          format: date-time
                        node:
                          description: Node of the pod.
                          type: string
                          maxLength: 253
                        process:
                          description: 'In a shared pod: which of the learner''s processes failed, from 1. Absent if the whole
                            pod failed.'
                          type: integer
                          minimum: 1
                          format: int32
                    failedNodes:
                      description: Nodes on which its pods have just failed, oldest first. Its next pod avoids them.
                      type: array
                      items:
                        description: A node.
                        type: string
                        maxLength: 253
                      maxItems: 3
                    lastDisruption:
                      description: Most recent eviction, pre-emption or other disruption. Disruptions do not count as failures.
                      type: object
                      properties:
                        podUID:
                          description: UID of the pod.
                          type: string
                          maxLength: 128
                        reason:
                          description: Reason given by the cluster, such as EvictionByEvictionAPI or PreemptionByScheduler.
                          type: string
                          maxLength: 256
                        message:
                          description: Message given by the cluster.
                          type: string
                          maxLength: 1024
                        time:
                          description: Time at which the pod ended.
                          type: string
                          format: date-time
                        node:
                          description: Node of the pod.
                          type: string
                          maxLength: 253
                maxItems: 1024
                x-kubernetes-list-map-keys:
                - rank
                x-kubernetes-list-type: map
              lostPods:
                description: Pods that were lost with their nodes, until their successors are scheduled.
                type: array
                items:
                  description: One pod.
                  type: object
                  required:
                  - name
                  properties:
                    name:
                      description: Name of the pod.
                      type: string
                      maxLength: 253
                    podUID:
                      description: UID of the lost pod; absent if only its claim seems to be lost.
                      type: string
                      maxLength: 128
                    node:
                      description: The node that it was on.
                      type: string
                      maxLength: 253
                    time:
                      description: Time from which the node counts as lost.
                      type: string
                      format: date-time
                    steps:
                      description: Environment steps of the run at that time.
                      type: integer
                      minimum: 0
                      format: int64
                    incarnation:
                      description: Incarnation of the lost pod; its successor's is higher.
                      type: integer
                      minimum: 0
                      format: int64
                maxItems: 1025
              gang:
                description: Present while the run cannot get the pods that it needs to train.
                type: object
                properties:
                  incompleteTime:
                    description: Time since which it has held pods and found no room for the rest.
                    type: string
                    format: date-time
                  releases:
                    description: Number of times that it has released its pods since it last had enough.
                    type: integer
                    minimum: 0
                    format: int32
                  retryTime:
                    description: 'While its pods are released: the earliest time of the next attempt.'
                    type: string
                    format: date-time
                  cause:
                    description: 'While its pods are released: why it could not get the rest.'
                    type: string
                    maxLength: 300
              queue:
                description: Present once the run has waited in a queue.
                type: object
                properties:
                  waitingTime:
                    description: Time since which it has been waiting with no pod admitted.
                    type: string
                    format: date-time
                  waitedSeconds:
                    description: Length of its earlier waits since startTime.
                    type: integer
                    minimum: 0
                    format: int32
                  heldWorkloads:
                    description: Workloads that Kueue has evicted.
                    type: array
                    items:
                      description: A Workload of Kueue that the run owns, so that it keeps its place in the queue while its
                        pods are replaced.
                      type: object
                      properties:
                        name:
                          description: Name of the Workload and of its pod group.
                          type: string
                          maxLength: 63
                        pod:
                          description: One of its pods.
                          type: string
                          maxLength: 253
                        size:
                          description: Number of its pods.
                          type: integer
                          minimum: 0
                          format: int32
                    maxItems: 1024
              crashLogs:
                description: Each rank's last failure, newest first, for `gala logs --previous`.
                type: array
                items:
                  description: One failure.
                  type: object
                  properties:
                    rank:
                      description: Rank of the learner; absent = the results pod.
                      type: integer
                      minimum: 0
                      format: int32
                    time:
                      description: Time of the failure.
                      type: string
                      format: date-time
                    reason:
                      description: Reason, as in lastFailure.
                      type: string
                      maxLength: 256
                    exitCode:
                      description: Exit code of the process.
                      type: integer
                    log:
                      description: The end of its log.
                      type: string
                      maxLength: 2000
                maxItems: 16
              results:
                description: Status of the pod that makes the final model.
                type: object
                properties:
                  failures:
                    description: Number of failures, as runPolicy.backoffLimit counts them.
                    type: integer
                    minimum: 0
                    format: int32
                  lastFailure:
                    description: Most recent failure.
                    type: object
                    properties:
                      podUID:
                        description: UID of the pod.
                        type: string
                        maxLength: 128
                      reason:
                        description: Reason, such as OOMKilled, Misconfigured or Error.
                        type: string
                        maxLength: 256
                      message:
                        description: Last line of the pod's log, and its exit code.
                        type: string
                        maxLength: 1024
                      time:
                        description: Time at which the pod ended.
                        type: string
                        format: date-time
                      node:
                        description: Node of the pod.
                        type: string
                        maxLength: 253
                      process:
                        description: 'In a shared pod: which of the learner''s processes failed, from 1. Absent if the whole
                          pod failed.'
                        type: integer
                        minimum: 1
                        format: int32
                  waitingReason:
                    description: Reason why the results pod does not start, such as Unschedulable.
                    type: string
                    maxLength: 256
                  host:
                    description: Learner pod that makes the final model in place of the results pod.
                    type: string
                    maxLength: 253
                  hostRank:
                    description: That learner's rank, if learners share pods.
                    type: integer
                    minimum: 0
                    format: int32
                  storing:
                    description: Whether the final model is made, and waits to be stored.
                    type: boolean
                  hostReleaseTime:
                    description: Time from which that learner pod is no longer needed.
                    type: string
                    format: date-time
                  remakeClaim:
                    description: Learner's claim on which the model is made again, after its own was lost.
                    type: string
                    maxLength: 253
                  requestedSize:
                    description: Size of the results pod; present while the operator is creating it.
                    type: object
                    properties:
                      learnerRequests:
                        description: Whether it has a learner's requests, for a LimitRange.
                        type: boolean
                      reducedLimits:
                        description: Whether it has lower limits than a learner, for a quota.
                        type: boolean
                  copyFailure:
                    description: Reason why the results are not in finalModel.archive.
                    type: object
                    properties:
                      reason:
                        description: TooLarge, Refused, NoRoom or Unreadable.
                        type: string
                        maxLength: 256
                      message:
                        description: Cause of the failure.
                        type: string
                        maxLength: 300
                      time:
                        description: Time of the attempt.
                        type: string
                        format: date-time
              finalModel:
                description: The averaged model and its score.
                type: object
                properties:
                  globalSteps:
                    description: Environment steps that it was trained on.
                    type: integer
                    minimum: 0
                    format: int64
                  meanReturn:
                    description: Mean return (raw score) of the greedy policy.
                    type: number
                  sampledMeanReturn:
                    description: Mean return (raw score) of the policy that samples its actions.
                    type: number
                  checkedMeanReturn:
                    description: 'Up to 0.8.0: meanReturn with the episodes that its actions made fail, which meanReturn now
                      counts.'
                    type: number
                  successRate:
                    description: Share of the greedy policy's episodes that ended with is_success.
                    type: number
                  info:
                    description: Means of the greedy policy's recorded info values; only with a controller.
                    type: object
                    additionalProperties:
                      description: One entry.
                      type: number
                  controller:
                    description: Its comparison with environment.controller.
                    type: object
                    properties:
                      id:
                        description: The controller.
                        type: string
                        maxLength: 253
                      meanReturn:
                        description: Its mean return (raw score).
                        type: number
                      successRate:
                        description: Share of its episodes that ended with is_success.
                        type: number
                      info:
                        description: Means of its recorded info values.
                        type: object
                        additionalProperties:
                          description: One entry.
                          type: number
                      verdict:
                        description: better, worse, not distinguishable, breaks limits, or incomplete.
                        type: string
                        maxLength: 64
                      summary:
                        description: The verdict, the difference and its interval, for kubectl get.
                        type: string
                        maxLength: 253
                      brokenLimits:
                        description: Limits that the model breaks more than it.
                        type: array
                        items:
                          description: One entry.
                          type: string
                        maxItems: 16
                      delivered:
                        description: Whether the run's model is the controller, since the correction was not better.
                        type: boolean
                      difference:
                        description: Mean of the model's return minus the controller's, over pairedEpisodes.
                        type: number
                      differenceLow:
                        description: Lower end of its 95 % interval; absent with fewer than six episodes.
                        type: number
                      differenceHigh:
                        description: Upper end of that interval.
                        type: number
                      gain:
                        description: The difference as a share of the size of the controller's mean return.
                        type: number
                      unmetDisasters:
                        description: Training episodes so bad and rare that the verdict cannot be better.
                        type: integer
                        minimum: 0
                        format: int32
                      pairedEpisodes:
                        description: Episodes that both have played.
                        type: integer
                        minimum: 0
                        format: int32
                      differentStarts:
                        description: Those that began with different observations for the two, if any did.
                        type: integer
                        minimum: 0
                        format: int32
                      error:
                        description: Reason why the comparison is incomplete.
                        type: string
                        maxLength: 1024
                  limits:
                    description: How it has kept evaluation.limits.
                    type: array
                    items:
                      description: One of evaluation.limits in the final evaluation.
                      type: object
                      properties:
                        key:
                          description: The name in info.
                          type: string
                          maxLength: 64
                        atMost:
                          description: The upper bound.
                          type: number
                        atLeast:
                          description: The lower bound.
                          type: number
                        model:
                          description: How the greedy policy has kept it.
                          type: object
                          properties:
                            worst:
                              description: Its value that is furthest beyond a bound, or else nearest to one.
                              type: number
                            broken:
                              description: Episodes with a step beyond a bound.
                              type: integer
                              minimum: 0
                              format: int32
                            steps:
                              description: Steps beyond a bound, in all episodes.
                              type: integer
                              minimum: 0
                              format: int64
                            excess:
                              description: Sum of their distances from it.
                              type: number
                            unmeasured:
                              description: Episodes without the value, or with one that is not a finite number.
                              type: integer
                              minimum: 0
                              format: int32
                            episodes:
                              description: All of its episodes.
                              type: integer
                              minimum: 0
                              format: int32
                        controller:
                          description: How the controller has kept it.
                          type: object
                          properties:
                            worst:
                              description: Its value that is furthest beyond a bound, or else nearest to one.
                              type: number
                            broken:
                              description: Episodes with a step beyond a bound.
                              type: integer
                              minimum: 0
                              format: int32
                            steps:
                              description: Steps beyond a bound, in all episodes.
                              type: integer
                              minimum: 0
                              format: int64
                            excess:
                              description: Sum of their distances from it.
                              type: number
                            unmeasured:
                              description: Episodes without the value, or with one that is not a finite number.
                              type: integer
                              minimum: 0
                              format: int32
                            episodes:
                              description: All of its episodes.
                              type: integer
                              minimum: 0
                              format: int32
                    maxItems: 16
                  evaluationError:
                    description: Reason why it has no score; absent if it has one.
                    type: string
                    maxLength: 1024
                  sha256:
                    description: SHA-256 of the file model.safetensors.
                    type: string
                    maxLength: 64
                  averaged:
                    description: Ranks whose parameters were averaged.
                    type: array
                    items:
                      description: A rank.
                      type: integer
                      minimum: 0
                      format: int32
                    maxItems: 1024
                  uri:
                    description: Its place in the run's storage; absent without storage.
                    type: string
                    maxLength: 1024
                  location:
                    description: Pod that serves it to `gala fetch` while condition ModelAvailable is True; absent with a
                      uri or an archive.
                    type: string
                    maxLength: 253
                  port:
                    description: HTTP port in that pod; absent = 7071.
                    type: integer
                    minimum: 1
                    format: int32
                  claimName:
                    description: PersistentVolumeClaim that holds it, if there is one.
                    type: string
                    maxLength: 253
                  archive:
                    description: Its copy in Secrets, made when another run waited for quota.
                    type: object
                    properties:
                      format:
                        description: 'Version of the format: a tar.gz in parts, which are ConfigMaps (1) or Secrets (2).'
                        type: integer
                        minimum: 0
                        format: int32
                      secrets:
                        description: Names of the parts, in order.
                        type: array
                        items:
                          description: One entry.
                          type: string
                        maxItems: 64
                      configMaps:
                        description: The same in format 1.
                        type: array
                        items:
                          description: One entry.
                          type: string
                        maxItems: 64
                      sha256:
                        description: SHA-256 of the joined parts.
                        type: string
                        maxLength: 64
                      omits:
                        description: 'Format 1: files that are left out, learnerModels or allButFinal.'
                        type: string
                        maxLength: 64
              refusal:
                description: Reason why the operator's last request for a child failed; absent if none did.
                type: object
                properties:
                  reason:
                    description: Refused, or NameTaken if an unrelated object has a child's name.
                    type: string
                    maxLength: 256
                  message:
                    description: The API server's message, or the name that is taken.
                    type: string
                    maxLength: 1024
              suspensionLoss:
                description: 'Reason why suspending the run loses training: CheckpointsDeleted, CheckpointsNotStored, CheckpointsFailed.
                  Absent if it loses none, or the run is active.'
                type: string
                maxLength: 64
