# A canary of a version that fails every request. The error rate gate rolls it back,
# and with retryOnStable the stable version serves the requests that it fails.
apiVersion: starling/v1
kind: Rollout
metadata: { name: digits-canary }
spec:
  model: digits
  from: v2
  to: broken
  strategy:
    canary:
      steps:
        - { weight: 5%, pause: 3s }
        - { weight: 25%, pause: 3s }
        - { weight: 100%, pause: 3s }
  gates:
    - errorRate: { max: 2% }
  retryOnStable: true
  onFailure: rollback
  interval: 500ms
