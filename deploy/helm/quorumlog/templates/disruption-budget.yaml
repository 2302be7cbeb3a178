{{- if include "quorumlog.enabled" . }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "quorumlog.name" . }}
  labels: {{- include "quorumlog.labels" . | nindent 4 }}
spec:
  # However many nodes there are: any two may be the majority of a partition with three replicas.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "quorumlog.nodeLabels" . | nindent 6 }}
{{- end }}
