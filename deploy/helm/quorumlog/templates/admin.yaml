{{- if include "quorumlog.enabled" . }}
{{- if .Values.adminPod }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "quorumlog.name" . }}-admin
  labels: {{- include "quorumlog.labels" . | nindent 4 }}
spec:
  # Or `kubectl exec deploy/...` right after an upgrade may pick the pod that is about to go.
  strategy: { type: Recreate }
  selector:
    matchLabels:
      {{- include "quorumlog.labels" . | nindent 6 }}
      app.kubernetes.io/component: admin
  template:
    metadata:
      labels:
        {{- include "quorumlog.labels" . | nindent 8 }}
        app.kubernetes.io/component: admin
    spec: {{- include "quorumlog.adminPod" (list . "sleep" "infinity") | nindent 6 }}
{{- end }}
{{- end }}
