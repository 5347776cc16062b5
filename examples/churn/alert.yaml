apiVersion: starling/v1
kind: Alert
metadata:
  name: errors
spec:
  when: { signal: errorRatio, above: 1%, minRequests: 100 }
  severity: critical
