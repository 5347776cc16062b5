{{- /* An extended resource, such as nvidia.com/gpu, has a domain in its name. */ -}}
{{- $hasDevice := false -}}
{{- range $name, $limit := (include "starling.resources" (list . .Values.nonVoting) | fromJson).limits -}}
{{- if and (contains "/" $name) $limit (ne (toString $limit) "0") }}{{ $hasDevice = true }}{{ end -}}
{{- end -}}
# The nodes that only add capacity.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "starling.metadata" (list . "-non-voting") | nindent 2 }}
spec:
  {{- if eq .Values.nonVoting.autoscaler "none" }}
  replicas: {{ .Values.nonVoting.minReplicas }}
  {{- end }}
  {{- if .Values.nonVoting.strategy }}
  strategy: {{ toJson .Values.nonVoting.strategy }}
  {{- else if and $hasDevice (ge (int .Values.nonVoting.minReplicas) 2) }}
  # Without a spare GPU, a new pod can start only after an old one has stopped.
  strategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 1 }
  {{- end }}
  selector:
    matchLabels:
      {{- include "starling.selector" . | nindent 6 }}
      app.kubernetes.io/component: non-voting
  template:
    {{- include "starling.pod" (list . "non-voting") | nindent 4 }}
{{- if $hasDevice }}
---
# The voters may have no GPU, and then cannot take over the models of these nodes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "starling.metadata" (list . "-non-voting") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "starling.selector" . | nindent 6 }}
      app.kubernetes.io/component: non-voting
{{- end }}
