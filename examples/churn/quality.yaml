apiVersion: starling/v1
kind: Model
metadata:
  name: churn
spec:
  capture: { retention: 30d }
  quality:
    labels: feedback
    segments: [support_calls]
