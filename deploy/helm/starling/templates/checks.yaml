{{- /* Refuses combinations of values that the schema cannot explain. Renders nothing. */ -}}
{{- range list "data_dir" "advertise" "rest_port" "grpc_port" "metrics_port" "peer_port" "shutdown_delay" "shutdown_grace"
  "join" "bootstrap_expect" "voters_max" "non_voting" "restore" "restore_as" "secret_file" "trust_loopback" "tls_cert" "tls_key" "tls_names" }}
  {{- if or (hasKey $.Values.config .) (hasKey $.Values.voters.config .) (hasKey $.Values.nonVoting.config .) }}
    {{- fail (printf "config.%s cannot be set, because the chart manages it; see values.yaml for voters, shutdown, tls and existingSecret" .) }}
  {{- end }}
{{- end }}
{{- if and .Values.tls.names .Values.tls.existingSecret }}
  {{- fail "tls.names has no effect with tls.existingSecret; add the names to your certificate instead" }}
{{- end }}
{{- with .Values.nonVoting }}
  {{- if and (ne .autoscaler "none") (gt (int .minReplicas) (int .maxReplicas)) }}
    {{- fail "nonVoting.minReplicas must not exceed nonVoting.maxReplicas" }}
  {{- end }}
  {{- if and (eq .autoscaler "hpa") (not .minReplicas) }}
    {{- fail "nonVoting.minReplicas must be 1 or more with the autoscaler hpa, which measures these nodes; keda can scale to 0" }}
  {{- end }}
{{- end }}
