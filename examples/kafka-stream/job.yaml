apiVersion: starling/v1
kind: Job
metadata:
  name: churn-stream
spec:
  model: churn
  from: kafka://localhost:9092/customers
  to: kafka://localhost:9092/churn-scores
  start: earliest
  keep: [customer_id]
