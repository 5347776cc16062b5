apiVersion: starling/v1
kind: Model
metadata: { name: feed }
spec:
  versions:
    v1: { artifact: feed-v1.txt }
    v2: { artifact: feed-v2.txt }
  route: { v1: 100% }
  rank: { items: item_id, top: 5 }
  capture: {}
  quality: { labels: feedback, missing: 0, after: 10s }
