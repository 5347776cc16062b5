# The nodes that vote in Raft, and the budget that keeps their quorum while machines are drained.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "starling.metadata" (list . "-voter") | nindent 2 }}
spec:
  serviceName: {{ include "starling.name" . }}-peers
  replicas: {{ .Values.voters.replicas }}
  # Start all pods at once, because none becomes ready until all have found each other.
  podManagementPolicy: Parallel
  # Gives a restarted node time to take back its vote and its models before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "starling.selector" . | nindent 6 }}
      app.kubernetes.io/component: voter
  template:
    {{- include "starling.pod" (list . "voter") | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.voters.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.voters.storage }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "starling.metadata" (list . "-voter") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "starling.selector" . | nindent 6 }}
      app.kubernetes.io/component: voter
