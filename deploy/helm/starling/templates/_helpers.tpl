{{/* The resources of a pod, as JSON. Takes a list of the root context and the values of its pool. */}}
{{- define "starling.resources" -}}
{{- mergeOverwrite (deepCopy ((first .).Values.resources | default dict)) ((last .).resources | default dict) | toJson -}}
{{- end }}

{{/* Names and labels. */}}

{{/* Short enough for the suffixes: Kubernetes cannot create the pods of a StatefulSet with over 52 characters. */}}
{{- define "starling.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-starling") (contains "starling" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 45 | trimSuffix "-" -}}
{{- end -}}

{{/* The host name of the Service, which is valid in every namespace. */}}
{{- define "starling.host" -}}
{{ include "starling.name" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "starling.secretName" -}}
{{ .Values.existingSecret | default (include "starling.name" .) }}
{{- end -}}

{{- define "starling.image" -}}
{{ .Values.image.repository }}:{{ include "starling.flagValue" .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{- define "starling.selector" -}}
app.kubernetes.io/name: starling
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "starling.labels" -}}
{{ include "starling.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* The metadata of an object. Takes a list of the root context and a suffix for the name. */}}
{{- define "starling.metadata" -}}
name: {{ include "starling.name" (first .) }}{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "starling.labels" (first .) | nindent 2 }}
{{- end -}}
