# A shadow test. v2 gets a copy of every request, and callers never see its predictions.
# v1 is 88% accurate and v2 is 98% accurate, so they agree on about 87% of the images.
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
