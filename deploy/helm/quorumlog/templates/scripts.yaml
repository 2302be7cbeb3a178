{{- if include "quorumlog.enabled" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "quorumlog.name" . }}-scripts
  labels: {{- include "quorumlog.labels" . | nindent 4 }}
data: {{- (.Files.Glob "scripts/*.py").AsConfig | nindent 2 }}
{{- end }}
