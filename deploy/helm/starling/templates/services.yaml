# For clients. It sends requests to all ready nodes, whether they vote or not.
apiVersion: v1
kind: Service
metadata:
  {{- include "starling.metadata" (list . "") | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "starling.selector" . | nindent 4 }}
  ports:
    - { name: rest, port: 8000, targetPort: rest }
    - { name: grpc, port: 8001, targetPort: grpc }
---
# Gives each voter a DNS name, and lists all nodes for Prometheus. The names are published before the
# pods are ready, because the voters must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "starling.metadata" (list . "-peers") | nindent 2 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "starling.selector" . | nindent 4 }}
  ports:
    - { name: metrics, port: 8002, targetPort: metrics }
    - { name: peer, port: 8003, targetPort: peer }
