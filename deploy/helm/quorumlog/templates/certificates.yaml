{{- if .Values.tls.issuerRef }}
{{- $name := include "quorumlog.name" . }}
{{- range $who := append (splitList " " (seq (int .Values.replicas))) "admin" }}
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
  {{- if eq $who "admin" }}
  commonName: admin
  usages: [digital signature, client auth]
  {{- else }}
  commonName: node-{{ $who }}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - node-{{ $who }}.quorumlog.internal
    - node.quorumlog.internal
    - {{ $name }}-{{ $who }}.{{ include "quorumlog.domain" $ }}
    - {{ include "quorumlog.service" $ }}
  {{- end }}
{{- end }}
{{- end }}
