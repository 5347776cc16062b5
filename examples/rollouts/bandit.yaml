# A bandit with three arms, one of which is always wrong. Traffic shifts to the arm
# with the best rewards, and the rollout ends once that arm is clearly the best.
apiVersion: starling/v1
kind: Rollout
metadata: { name: digits-bandit }
spec:
  model: digits
  from: v1
  strategy:
    bandit:
      arms:
        - { name: small, version: v1, weight: 34% }
        - { name: large, version: v2, weight: 33% }
        - { name: wrong, version: wrong, weight: 33% }
      policy: { thompson: {} }
      reward: { conversion: {} }
      floor: 2%
      publishEvery: 1s
      stop: { probabilityBest: 99%, minRewards: 50 }
  interval: 500ms
