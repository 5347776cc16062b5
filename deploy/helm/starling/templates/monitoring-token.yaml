{{- /*
KEDA and Prometheus need a token and the CA certificate, which only a running cluster and the binary can provide.
A Job writes them into an empty Secret. It is not a hook, because `helm install --wait` may wait for the ScaledObject
before it runs hooks.
*/ -}}
{{- if or (eq .Values.nonVoting.autoscaler "keda") .Values.serviceMonitor.enabled }}
{{- $name := print (include "starling.name" .) "-monitoring" }}
{{- $metadata := include "starling.metadata" (list . "-monitoring") }}
apiVersion: v1
kind: Secret
metadata:
  {{- $metadata | nindent 2 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }} }
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A Job cannot be changed, so each revision has its own. Argo CD always renders revision 1. */}}
  {{- $hash := list .Release.Revision .Chart.Version .Values | toJson | sha256sum | trunc 8 }}
  {{- include "starling.metadata" (list . (print "-token-" $hash)) | nindent 2 }}
spec:
  template:
    # The pod has none of the nodes' labels, so the Services do not select it.
    spec:
      restartPolicy: OnFailure
      serviceAccountName: {{ $name }}
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      nodeSelector: {{ toJson .Values.voters.nodeSelector }}
      tolerations: {{ toJson .Values.voters.tolerations }}
      containers:
        - name: token
          image: {{ include "starling.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -c
            - |
              {{- .Files.Get "create-monitoring-token.sh" | trim | nindent 14 }}
          env:
            - { name: STARLING_SERVER, value: "https://{{ include "starling.host" . }}:8001" }
            - { name: STARLING_SECRET_FILE, value: /etc/starling/cluster/secret }
            {{- if .Values.tls.existingSecret }}
            - { name: STARLING_CA, value: /etc/starling/tls/ca.crt }
            {{- end }}
            - name: SECRET_URL
              value: https://kubernetes.default.svc/api/v1/namespaces/{{ .Release.Namespace }}/secrets/{{ $name }}
            - name: CURRENT_TOKEN
              valueFrom: { secretKeyRef: { name: {{ $name }}, key: token, optional: true } }
          securityContext: {{ toJson .Values.securityContext }}
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            limits: { cpu: 500m, memory: 256Mi }
          volumeMounts:
            {{- include "starling.mounts" . | nindent 12 }}
      volumes:
        {{- include "starling.volumes" . | nindent 8 }}
{{- end }}
