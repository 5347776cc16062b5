apiVersion: starling/v1
kind: Template
metadata: { name: half }
spec:
  strategy:
    canary:
      steps:
        - { weight: 50%, pause: 1h }
        - { weight: 100% }
  gates:
    - errorRate: { max: 1% }
