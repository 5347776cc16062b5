# A blue/green rollout. v2 is validated on copies of live requests and then gets the
# traffic in steps, while v1 stays loaded for an instant rollback.
apiVersion: starling/v1
kind: Rollout
metadata: { name: digits-blue-green }
spec:
  model: digits
  from: v1
  to: v2
  strategy:
    blueGreen:
      validate: { shadow: 2s, minRequests: 200, comparison: { outputs: { output_label: exact }, others: topOne } }
      steps: [10%, 50%, 100%]
      every: 2s
      keepBlueWarm: 2s
  gates:
    - errorRate: { max: 5% }
    - agreement: { min: 75% }
  onFailure: rollback
  interval: 500ms
