# An A/B test of two digit classifiers. The reward is 1 if a prediction was correct,
# and the more accurate version is promoted automatically.
apiVersion: starling/v1
kind: Rollout
metadata: { name: digits-ab }
spec:
  model: digits
  from: v1
  strategy:
    abTest:
      arms:
        - { name: control, version: v1, weight: 50% }
        - { name: treatment, version: v2, weight: 50% }
      metric: { conversion: {} }
      decide: auto
      minRewards: 100
      maxDuration: 2m
  interval: 500ms
