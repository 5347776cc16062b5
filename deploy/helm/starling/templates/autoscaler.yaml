{{- /* Scales the non-voting nodes, with a HorizontalPodAutoscaler or with KEDA. */ -}}
{{- $name := include "starling.name" . }}
{{- if eq .Values.nonVoting.autoscaler "hpa" }}
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "starling.metadata" (list . "") | nindent 2 }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ $name }}-non-voting }
  minReplicas: {{ .Values.nonVoting.minReplicas }}
  maxReplicas: {{ .Values.nonVoting.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: { type: Utilization, averageUtilization: {{ .Values.nonVoting.targetCPUUtilization }} }
{{- else if eq .Values.nonVoting.autoscaler "keda" }}
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  {{- include "starling.metadata" (list . "") | nindent 2 }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ $name }}-non-voting }
  minReplicaCount: {{ .Values.nonVoting.minReplicas }}
  maxReplicaCount: {{ .Values.nonVoting.maxReplicas }}
  pollingInterval: 15
  triggers:
    - type: metrics-api
      # With an average of 1 per pod, the number of pods equals the value.
      metricType: AverageValue
      metadata:
        url: https://{{ include "starling.host" . }}:8000/v1/cluster/scale
        # nodesWanted minus the voters.
        valueLocation: nonVotingWanted
        targetValue: "1"
        # KEDA reads authMode up to version 2.17. Later versions prefer authModes, and ignore the CA without `tls`.
        authMode: bearer
        authModes: bearer,tls
      authenticationRef: { name: {{ $name }} }
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  {{- include "starling.metadata" (list . "") | nindent 2 }}
spec:
  secretTargetRef:
    - { parameter: token, name: {{ $name }}-monitoring, key: token }
    - { parameter: ca, name: {{ $name }}-monitoring, key: ca.crt }
    - { parameter: cert, name: {{ $name }}-monitoring, key: unused.crt }
    - { parameter: key, name: {{ $name }}-monitoring, key: unused.key }
{{- end }}
