{{- /* Has the Prometheus Operator scrape every node. */ -}}
{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "starling.name" . }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "starling.metadata" (list . "") | nindent 2 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "starling.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  jobLabel: app.kubernetes.io/name
  endpoints:
    - port: metrics
      path: /metrics
      scheme: https
      interval: {{ .Values.serviceMonitor.interval }}
      authorization:
        credentials: { name: {{ $name }}-monitoring, key: token }
      tlsConfig:
        serverName: {{ include "starling.host" . }}
        ca:
          secret: { name: {{ $name }}-monitoring, key: ca.crt }
{{- end }}
