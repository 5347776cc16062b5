apiVersion: starling/v1
kind: Rollout
metadata:
  name: churn-v3
spec:
  model: churn
  to: v3
  strategy:
    canary:
      steps:
        - { weight: 25%, pause: 5s }
        - { weight: 100%, pause: 5s }
  gates:
    - errorRate: { max: 5% }
  retryOnStable: true
  interval: 1s
