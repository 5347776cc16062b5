{{- /* The cluster secret: generated at the first install, and read back from Kubernetes at every upgrade. */ -}}
{{- if not .Values.existingSecret }}
{{- $current := lookup "v1" "Secret" .Release.Namespace (include "starling.name" .) }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "starling.metadata" (list . "") | nindent 2 }}
  annotations:
    # The volumes outlive `helm uninstall`, so their secret does too.
    helm.sh/resource-policy: keep
data:
  secret: {{ dig "data" "secret" "" $current | default (include "starling.newSecret" . | b64enc) }}
{{- end }}

{{- /*
Does what `starling secret new` does: "flock-", 32 random bytes and their CRC-32C, in hexadecimal.
Templates have no XOR, so each bit of the polynomial 0x82f63b78 is flipped by adding or subtracting it.
*/ -}}
{{- define "starling.newSecret" -}}
{{- $polynomial := list 0x8 0x10 0x20 0x40 0x100 0x200 0x800 0x1000 0x2000 0x20000 0x40000 0x100000 0x200000 0x400000 0x800000 0x2000000 0x80000000 -}}
{{- $random := randBytes 32 | sha256sum -}}
{{- $crc := 0xffffffff -}}
{{- range $byte := regexFindAll ".." $random -1 -}}
  {{- range $bit := list 1 2 4 8 16 32 64 128 -}}
    {{- $carry := mod (add $crc (div (int (print "0x" $byte)) $bit)) 2 -}}
    {{- $crc = div $crc 2 -}}
    {{- if $carry -}}
      {{- range $polynomial -}}
        {{- $crc = ternary (add $crc .) (sub $crc .) (eq (mod (div $crc .) 2) 0) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- printf "flock-%s%08x\n" $random (sub 0xffffffff $crc) -}}
{{- end -}}
