{{- if include "quorumlog.enabled" . }}
{{- if .Values.tls.issuerRef }}
{{- $name := include "quorumlog.name" . }}
{{- $clients := include "quorumlog.clients" . | splitList " " }}
{{- range $who := concat (splitList " " (seq (int .Values.replicas))) $clients }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $who }}
  labels: {{- include "quorumlog.labels" $ | nindent 4 }}
spec:
  secretName: {{ $name }}-{{ $who }}-tls
  issuerRef: {{ toJson $.Values.tls.issuerRef }}
  duration: {{ $.Values.tls.duration }}
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  {{- if has $who $clients }}
  commonName: {{ $who }}
  usages: [digital signature, client auth]
  {{- else }}
  commonName: node-{{ $who }}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - node-{{ $who }}.quorumlog.internal
    - node.quorumlog.internal
    {{- $addresses := list }}
    {{- range include "quorumlog.hosts" (list $ $who) | splitList "," }}
    {{- if regexMatch "^[0-9.]+$|:" . }}{{ $addresses = append $addresses . }}{{ else }}
    - {{ quote . }}
    {{- end }}
    {{- end }}
  {{- with $addresses }}
  ipAddresses: {{ toJson . }}
  {{- end }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
