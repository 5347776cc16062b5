apiVersion: starling/v1
kind: Rollout
metadata: { name: feed-ab }
spec:
  model: feed
  strategy:
    abTest:
      arms: { v1: 50%, v2: 50% }
      metric: { conversion: {}, missing: { after: 10s, value: 0 } }
      minRewards: 500
