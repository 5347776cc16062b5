# Version v2 gets a copy of every request and answers nobody. The stable version
# is right on 88 of 100 images and the candidate on 98, so they agree on about 87.
apiVersion: starling/v1
kind: Rollout
metadata: { name: digits-shadow }
spec:
  model: digits
  from: v1
  to: v2
  strategy:
    shadow: { for: 3s, minRequests: 200, portion: 100%, comparison: { outputs: { output_label: exact }, others: topOne } }
  gates:
    - agreement: { min: 75% }
  interval: 500ms
