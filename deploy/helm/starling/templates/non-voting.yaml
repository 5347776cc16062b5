# The nodes that only add capacity.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "starling.metadata" (list . "-non-voting") | nindent 2 }}
spec:
  {{- if eq .Values.nonVoting.autoscaler "none" }}
  replicas: {{ .Values.nonVoting.minReplicas }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "starling.selector" . | nindent 6 }}
      app.kubernetes.io/component: non-voting
  template:
    {{- include "starling.pod" (list . "non-voting") | nindent 4 }}
