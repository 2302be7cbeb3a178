{{- if include "quorumlog.enabled" . }}
{{- $name := include "quorumlog.name" . }}
{{- $labels := merge (include "quorumlog.labels" . | fromYaml) .Values.monitoring.labels | toJson }}
{{- if .Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  selector:
    matchLabels: {{- include "quorumlog.nodeLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      relabelings:
        # The alerts and the dashboard take each job whose name begins with "quorumlog" for one cluster.
        - { targetLabel: job, replacement: quorumlog/{{ .Release.Namespace }}/{{ .Release.Name }} }
        # Not its address, which changes with each restart.
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
{{- with .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec: {{- . | nindent 2 }}
{{- end }}
{{- with .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  labels:
    {{- include "quorumlog.labels" $ | nindent 4 }}
    grafana_dashboard: "1"
data:
  quorumlog.json: {{ toJson . }}
{{- end }}
{{- end }}
