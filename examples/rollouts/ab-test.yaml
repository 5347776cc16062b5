# Which version names the digit more often? A reward is 1 where it did.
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
