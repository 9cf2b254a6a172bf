'f04ae67':
  GALA-A2C:
    train: [cpuSeconds, entropy, episodes, epoch, globalSteps, gossip, gossip.disagreement, gossip.edges,
      gossip.edges.bytes, gossip.edges.direction, gossip.edges.messages, gossip.edges.peer, gossip.edges.refused,
      gossip.edges.replaced, gossip.edges.state, gossip.mixes, gossip.relativeDisagreement, gossip.seconds,
      gossip.skips, gossip.stalenessMaxUpdates, gossip.stalenessSeconds, gossip.stalenessUpdates, gossip.strangers,
      gossip.waitedSeconds, gossip.weight, gradientNorm, incarnation, kind, learningRate, meanEpisodeSteps, meanReturn,
      parameterNorm, policyLoss, rank, recentReturn, skippedUpdates, steps, stepsPerSecond, time, updateNorm, updates,
      valueLoss, wallSeconds]
    evaluation: [episodes, globalSteps, humanNormalised, incarnation, kind, meanEpisodeSteps, meanReturn, mode, rank,
      returns, stdReturn, time, wallSeconds]
    seeded: [device, event, globalSteps, incarnation, kind, rank, steps, time, uid, wallSeconds]
    started: [epoch, event, incarnation, kind, precision, rank, role, time, wallSeconds]
    checkpoint: [event, globalSteps, incarnation, kind, path, rank, time, wallSeconds]
    finished: [event, globalSteps, incarnation, kind, rank, time, wallSeconds]
    card: [averaged, evaluation, evaluation.greedy, evaluation.greedy.episodes, evaluation.greedy.humanNormalised,
      evaluation.greedy.meanEpisodeSteps, evaluation.greedy.meanReturn, evaluation.greedy.mode,
      evaluation.greedy.returns, evaluation.greedy.stdReturn, evaluation.sampled, evaluation.sampled.episodes,
      evaluation.sampled.humanNormalised, evaluation.sampled.meanEpisodeSteps, evaluation.sampled.meanReturn,
      evaluation.sampled.mode, evaluation.sampled.returns, evaluation.sampled.stdReturn, finishedAt, globalSteps, human,
      learners, run, schema, seed, spec, uid, versions, versions.ale_py, versions.gymnasium, versions.numpy,
      versions.python, versions.torch, wallSeconds]
  GALA-PPO:
    train: [cpuSeconds, entropy, episodes, epoch, globalSteps, gossip, gossip.disagreement, gossip.edges,
      gossip.edges.bytes, gossip.edges.direction, gossip.edges.messages, gossip.edges.peer, gossip.edges.refused,
      gossip.edges.replaced, gossip.edges.state, gossip.mixes, gossip.relativeDisagreement, gossip.seconds,
      gossip.skips, gossip.stalenessMaxUpdates, gossip.stalenessSeconds, gossip.stalenessUpdates, gossip.strangers,
      gossip.waitedSeconds, gossip.weight, gradientNorm, incarnation, kind, learningRate, meanEpisodeSteps, meanReturn,
      parameterNorm, policyLoss, rank, recentReturn, skippedUpdates, steps, stepsPerSecond, time, updateNorm, updates,
      valueLoss, wallSeconds]
    evaluation: [episodes, globalSteps, humanNormalised, incarnation, kind, meanEpisodeSteps, meanReturn, mode, rank,
      returns, stdReturn, time, wallSeconds]
    seeded: [device, event, globalSteps, incarnation, kind, rank, steps, time, uid, wallSeconds]
    started: [epoch, event, incarnation, kind, precision, rank, role, time, wallSeconds]
    checkpoint: [event, globalSteps, incarnation, kind, path, rank, time, wallSeconds]
    finished: [event, globalSteps, incarnation, kind, rank, time, wallSeconds]
    card: [averaged, evaluation, evaluation.greedy, evaluation.greedy.episodes, evaluation.greedy.humanNormalised,
      evaluation.greedy.meanEpisodeSteps, evaluation.greedy.meanReturn, evaluation.greedy.mode,
      evaluation.greedy.returns, evaluation.greedy.stdReturn, evaluation.sampled, evaluation.sampled.episodes,
      evaluation.sampled.humanNormalised, evaluation.sampled.meanEpisodeSteps, evaluation.sampled.meanReturn,
      evaluation.sampled.mode, evaluation.sampled.returns, evaluation.sampled.stdReturn, finishedAt, globalSteps, human,
      learners, run, schema, seed, spec, uid, versions, versions.ale_py, versions.gymnasium, versions.numpy,
      versions.python, versions.torch, wallSeconds]
'a2f1c27c':
  GALA-A2C:
    train: [cpuSeconds, entropy, episodes, epoch, format, globalSteps, gossip, gossip.disagreement, gossip.edges,
      gossip.edges.bytes, gossip.edges.direction, gossip.edges.messages, gossip.edges.peer, gossip.edges.refused,
      gossip.edges.replaced, gossip.edges.state, gossip.mixes, gossip.relativeDisagreement, gossip.seconds,
      gossip.skips, gossip.stalenessMaxUpdates, gossip.stalenessSeconds, gossip.stalenessUpdates, gossip.strangers,
      gossip.waitedSeconds, gossip.weight, gradientNorm, incarnation, kind, learningRate, meanEpisodeSteps, meanReturn,
      parameterNorm, policyLoss, rank, recentReturn, skippedUpdates, steps, stepsPerSecond, time, timeShares,
      timeShares.acting, timeShares.gossip, timeShares.learning, timeShares.simulators, updateNorm, updates, valueLoss,
      wallSeconds]
    evaluation: [episodes, globalSteps, humanNormalised, incarnation, kind, meanEpisodeSteps, meanReturn, mode, rank,
      returns, stdReturn, time, wallSeconds]
    seeded: [device, event, globalSteps, incarnation, kind, rank, steps, time, uid, wallSeconds]
    network: [description, event, format, incarnation, kind, name, parameters, rank, time, wallSeconds]
    started: [epoch, event, incarnation, kind, precision, rank, role, time, wallSeconds]
    checkpoint: [event, globalSteps, incarnation, kind, path, rank, time, wallSeconds]
    finished: [event, globalSteps, incarnation, kind, rank, time, wallSeconds]
    card: [averaged, evaluation, evaluation.greedy, evaluation.greedy.episodes, evaluation.greedy.humanNormalised,
      evaluation.greedy.meanEpisodeSteps, evaluation.greedy.meanReturn, evaluation.greedy.mode,
      evaluation.greedy.returns, evaluation.greedy.stdReturn, evaluation.sampled, evaluation.sampled.episodes,
      evaluation.sampled.humanNormalised, evaluation.sampled.meanEpisodeSteps, evaluation.sampled.meanReturn,
      evaluation.sampled.mode, evaluation.sampled.returns, evaluation.sampled.stdReturn, finishedAt, format,
      globalSteps, human, learners, network, network.description, network.name, network.parameters, notices, run,
      schema, seed, spec, uid, versions, versions.ale_py, versions.gala, versions.gymnasium, versions.numpy,
      versions.python, versions.torch, wallSeconds]
  GALA-PPO:
    train: [cpuSeconds, entropy, episodes, epoch, format, globalSteps, gossip, gossip.disagreement, gossip.edges,
      gossip.edges.bytes, gossip.edges.direction, gossip.edges.messages, gossip.edges.peer, gossip.edges.refused,
      gossip.edges.replaced, gossip.edges.state, gossip.mixes, gossip.relativeDisagreement, gossip.seconds,
      gossip.skips, gossip.stalenessMaxUpdates, gossip.stalenessSeconds, gossip.stalenessUpdates, gossip.strangers,
      gossip.waitedSeconds, gossip.weight, gradientNorm, incarnation, kind, learningRate, meanEpisodeSteps, meanReturn,
      parameterNorm, policyLoss, rank, recentReturn, skippedUpdates, steps, stepsPerSecond, time, timeShares,
      timeShares.acting, timeShares.gossip, timeShares.learning, timeShares.simulators, updateNorm, updates, valueLoss,
      wallSeconds]
    evaluation: [episodes, globalSteps, humanNormalised, incarnation, kind, meanEpisodeSteps, meanReturn, mode, rank,
      returns, stdReturn, time, wallSeconds]
    seeded: [device, event, globalSteps, incarnation, kind, rank, steps, time, uid, wallSeconds]
    network: [description, event, format, incarnation, kind, name, parameters, rank, time, wallSeconds]
    started: [epoch, event, incarnation, kind, precision, rank, role, time, wallSeconds]
    checkpoint: [event, globalSteps, incarnation, kind, path, rank, time, wallSeconds]
    finished: [event, globalSteps, incarnation, kind, rank, time, wallSeconds]
    card: [averaged, evaluation, evaluation.greedy, evaluation.greedy.episodes, evaluation.greedy.humanNormalised,
      evaluation.greedy.meanEpisodeSteps, evaluation.greedy.meanReturn, evaluation.greedy.mode,
      evaluation.greedy.returns, evaluation.greedy.stdReturn, evaluation.sampled, evaluation.sampled.episodes,
      evaluation.sampled.humanNormalised, evaluation.sampled.meanEpisodeSteps, evaluation.sampled.meanReturn,
      evaluation.sampled.mode, evaluation.sampled.returns, evaluation.sampled.stdReturn, finishedAt, format,
      globalSteps, human, learners, network, network.description, network.name, network.parameters, notices, run,
      schema, seed, spec, uid, versions, versions.ale_py, versions.gala, versions.gymnasium, versions.numpy,
      versions.python, versions.torch, wallSeconds]
'387e7f80':
  GALA-A2C:
    train: [cpuSeconds, entropy, episodes, epoch, format, globalSteps, gossip, gossip.disagreement, gossip.edges,
      gossip.edges.bytes, gossip.edges.direction, gossip.edges.messages, gossip.edges.peer, gossip.edges.refused,
      gossip.edges.replaced, gossip.edges.state, gossip.mixes, gossip.relativeDisagreement, gossip.seconds,
      gossip.skips, gossip.stalenessMaxUpdates, gossip.stalenessSeconds, gossip.stalenessUpdates, gossip.strangers,
      gossip.waitedSeconds, gossip.weight, gradientNorm, incarnation, kind, learningRate, meanEpisodeSteps, meanReturn,
      parameterNorm, policyLoss, rank, recentReturn, skippedUpdates, steps, stepsPerSecond, time, timeShares,
      timeShares.acting, timeShares.gossip, timeShares.learning, timeShares.simulators, updateNorm, updates, valueLoss,
      wallSeconds]
    evaluation: [episodes, globalSteps, humanNormalised, incarnation, kind, meanEpisodeSteps, meanReturn, mode, rank,
      returns, stdReturn, time, wallSeconds]
    seeded: [device, event, globalSteps, incarnation, kind, rank, steps, time, uid, wallSeconds]
    network: [description, event, format, incarnation, kind, name, parameters, rank, time, wallSeconds]
    started: [epoch, event, incarnation, kind, precision, rank, role, time, wallSeconds]
    checkpoint: [event, globalSteps, incarnation, kind, path, rank, time, wallSeconds]
    finished: [event, globalSteps, incarnation, kind, rank, time, wallSeconds]
    card: [averaged, evaluation, evaluation.greedy, evaluation.greedy.episodes, evaluation.greedy.humanNormalised,
      evaluation.greedy.meanEpisodeSteps, evaluation.greedy.meanReturn, evaluation.greedy.mode,
      evaluation.greedy.returns, evaluation.greedy.stdReturn, evaluation.sampled, evaluation.sampled.episodes,
      evaluation.sampled.humanNormalised, evaluation.sampled.meanEpisodeSteps, evaluation.sampled.meanReturn,
      evaluation.sampled.mode, evaluation.sampled.returns, evaluation.sampled.stdReturn, finishedAt, format,
      globalSteps, human, learners, network, network.description, network.name, network.parameters, notices, run,
      schema, seed, sha256, spec, uid, versions, versions.ale_py, versions.gala, versions.gymnasium, versions.numpy,
      versions.python, versions.torch, wallSeconds]
  GALA-PPO:
    train: [approxKl, clipFraction, cpuSeconds, entropy, episodes, epoch, explainedVariance, format, globalSteps,
      gossip, gossip.disagreement, gossip.edges, gossip.edges.bytes, gossip.edges.direction, gossip.edges.messages,
      gossip.edges.peer, gossip.edges.refused, gossip.edges.replaced, gossip.edges.state, gossip.mixes,
      gossip.relativeDisagreement, gossip.seconds, gossip.skips, gossip.stalenessMaxUpdates, gossip.stalenessSeconds,
      gossip.stalenessUpdates, gossip.strangers, gossip.waitedSeconds, gossip.weight, gradientNorm, incarnation, kind,
      learningRate, meanEpisodeSteps, meanReturn, parameterNorm, policyLoss, rank, recentReturn, skippedUpdates, steps,
      stepsPerSecond, time, timeShares, timeShares.acting, timeShares.gossip, timeShares.learning,
      timeShares.simulators, updateKl, updateNorm, updates, valueLoss, wallSeconds]
    evaluation: [episodes, globalSteps, humanNormalised, incarnation, kind, meanEpisodeSteps, meanReturn, mode, rank,
      returns, stdReturn, time, wallSeconds]
    seeded: [device, event, globalSteps, incarnation, kind, rank, steps, time, uid, wallSeconds]
    network: [description, event, format, incarnation, kind, name, parameters, rank, time, wallSeconds]
    started: [epoch, event, incarnation, kind, precision, rank, role, time, wallSeconds]
    checkpoint: [event, globalSteps, incarnation, kind, path, rank, time, wallSeconds]
    finished: [event, globalSteps, incarnation, kind, rank, time, wallSeconds]
    card: [averaged, evaluation, evaluation.greedy, evaluation.greedy.episodes, evaluation.greedy.humanNormalised,
      evaluation.greedy.meanEpisodeSteps, evaluation.greedy.meanReturn, evaluation.greedy.mode,
      evaluation.greedy.returns, evaluation.greedy.stdReturn, evaluation.sampled, evaluation.sampled.episodes,
      evaluation.sampled.humanNormalised, evaluation.sampled.meanEpisodeSteps, evaluation.sampled.meanReturn,
      evaluation.sampled.mode, evaluation.sampled.returns, evaluation.sampled.stdReturn, finishedAt, format,
      globalSteps, human, learners, network, network.description, network.name, network.parameters, notices, run,
      schema, seed, sha256, spec, uid, versions, versions.ale_py, versions.gala, versions.gymnasium, versions.numpy,
      versions.python, versions.torch, wallSeconds]
'f0dba93f':
  GALA-A2C:
    train: [cpuSeconds, entropy, episodes, epoch, format, globalSteps, gossip, gossip.disagreement, gossip.edges,
      gossip.edges.bytes, gossip.edges.direction, gossip.edges.messages, gossip.edges.peer, gossip.edges.refused,
      gossip.edges.replaced, gossip.edges.state, gossip.mixes, gossip.relativeDisagreement, gossip.seconds,
      gossip.skips, gossip.stalenessMaxUpdates, gossip.stalenessSeconds, gossip.stalenessUpdates, gossip.strangers,
      gossip.waitedSeconds, gossip.weight, gradientNorm, incarnation, kind, lastEpisodes, lastEpisodes.earlierReturn,
      lastEpisodes.meanSteps, lastEpisodes.perSimulator, lastEpisodes.returns, learningRate, meanEpisodeSteps,
      meanReturn, parameterNorm, policyLoss, rank, recentReturn, skippedUpdates, steps, stepsPerSecond, time,
      timeShares, timeShares.acting, timeShares.gossip, timeShares.learning, timeShares.simulators, updateNorm, updates,
      valueLoss, wallSeconds]
    evaluation: [episodes, globalSteps, humanNormalised, incarnation, kind, meanEpisodeSteps, meanReturn, mode, rank,
      returns, stdReturn, time, wallSeconds]
    seeded: [device, event, globalSteps, incarnation, kind, rank, steps, time, uid, wallSeconds]
    network: [description, event, format, incarnation, kind, name, parameters, rank, time, wallSeconds]
    started: [epoch, event, incarnation, kind, precision, rank, role, time, wallSeconds]
    checkpoint: [event, globalSteps, incarnation, kind, path, rank, time, wallSeconds]
    finished: [event, globalSteps, incarnation, kind, rank, time, wallSeconds]
    card: [averaged, evaluation, evaluation.greedy, evaluation.greedy.episodes, evaluation.greedy.humanNormalised,
      evaluation.greedy.meanEpisodeSteps, evaluation.greedy.meanReturn, evaluation.greedy.mode,
      evaluation.greedy.returns, evaluation.greedy.stdReturn, evaluation.sampled, evaluation.sampled.episodes,
      evaluation.sampled.humanNormalised, evaluation.sampled.meanEpisodeSteps, evaluation.sampled.meanReturn,
      evaluation.sampled.mode, evaluation.sampled.returns, evaluation.sampled.stdReturn, finishedAt, format,
      globalSteps, human, learners, network, network.description, network.name, network.parameters, notices, run,
      schema, seed, sha256, spec, uid, versions, versions.ale_py, versions.gala, versions.gymnasium, versions.numpy,
      versions.python, versions.torch, wallSeconds]
  GALA-PPO:
    train: [approxKl, clipFraction, cpuSeconds, entropy, episodes, epoch, explainedVariance, format, globalSteps,
      gossip, gossip.disagreement, gossip.edges, gossip.edges.bytes, gossip.edges.direction, gossip.edges.messages,
      gossip.edges.peer, gossip.edges.refused, gossip.edges.replaced, gossip.edges.state, gossip.mixes,
      gossip.relativeDisagreement, gossip.seconds, gossip.skips, gossip.stalenessMaxUpdates, gossip.stalenessSeconds,
      gossip.stalenessUpdates, gossip.strangers, gossip.waitedSeconds, gossip.weight, gradientNorm, incarnation, kind,
      lastEpisodes, lastEpisodes.earlierReturn, lastEpisodes.meanSteps, lastEpisodes.perSimulator, lastEpisodes.returns,
      learningRate, meanEpisodeSteps, meanReturn, parameterNorm, policyLoss, rank, recentReturn, skippedUpdates, steps,
      stepsPerSecond, time, timeShares, timeShares.acting, timeShares.gossip, timeShares.learning,
      timeShares.simulators, updateNorm, updates, valueLoss, wallSeconds]
    evaluation: [episodes, globalSteps, humanNormalised, incarnation, kind, meanEpisodeSteps, meanReturn, mode, rank,
      returns, stdReturn, time, wallSeconds]
    seeded: [device, event, globalSteps, incarnation, kind, rank, steps, time, uid, wallSeconds]
    network: [description, event, format, incarnation, kind, name, parameters, rank, time, wallSeconds]
    started: [epoch, event, incarnation, kind, precision, rank, role, time, wallSeconds]
    checkpoint: [event, globalSteps, incarnation, kind, path, rank, time, wallSeconds]
    finished: [event, globalSteps, incarnation, kind, rank, time, wallSeconds]
    card: [averaged, evaluation, evaluation.greedy, evaluation.greedy.episodes, evaluation.greedy.humanNormalised,
      evaluation.greedy.meanEpisodeSteps, evaluation.greedy.meanReturn, evaluation.greedy.mode,
      evaluation.greedy.returns, evaluation.greedy.stdReturn, evaluation.sampled, evaluation.sampled.episodes,
      evaluation.sampled.humanNormalised, evaluation.sampled.meanEpisodeSteps, evaluation.sampled.meanReturn,
      evaluation.sampled.mode, evaluation.sampled.returns, evaluation.sampled.stdReturn, finishedAt, format,
      globalSteps, human, learners, network, network.description, network.name, network.parameters, notices, run,
      schema, seed, sha256, spec, uid, versions, versions.ale_py, versions.gala, versions.gymnasium, versions.numpy,
      versions.python, versions.torch, wallSeconds]
'dbe1425a':  # beyond those of f0dba93f
  GALA-A2C: {}
  GALA-PPO:
    train: [updateKl]
'517683ff':  # none beyond those of dbe1425a
  GALA-A2C: {}
  GALA-PPO: {}
