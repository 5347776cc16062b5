apiVersion: starling/v1
kind: Quality
metadata: { name: churn }
spec: { labels: feedback, after: 0s, positive: leaves }
