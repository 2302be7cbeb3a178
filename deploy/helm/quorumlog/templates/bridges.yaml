{{- if include "quorumlog.enabled" . }}
{{- range $key, $bridge := .Values.bridges }}
{{- if $bridge }}
{{- $component := print "bridge-" $key }}
{{- $name := printf "%s-%s" (include "quorumlog.name" $) $component }}
{{- if gt (len $name) 63 }}{{ fail (printf "%s is too long for a Service: shorten the key bridges.%s" $name $key) }}{{ end }}
{{- if and $.Values.tls.clientPortsSecret (not $bridge.tlsSecret) }}
{{- fail (printf "with tls.clientPortsSecret a bridge needs to trust that certificate: set bridges.%s.tlsSecret" $key) }}
{{- end }}
---
{{ include "quorumlog.program" (list $ $component $bridge (include "quorumlog.bridgePod" (list $ $name $bridge) | fromYaml)) }}
{{- if $.Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ merge (include "quorumlog.labels" $ | fromYaml) $.Values.monitoring.labels | toJson }}
spec:
  selector:
    matchLabels:
      {{- include "quorumlog.labels" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  podMetricsEndpoints:
    - port: http
      relabelings:
        # The alerts would take a job whose name begins with "quorumlog" for a cluster.
        - { targetLabel: job, replacement: bridges }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
{{- with $bridge.port }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "quorumlog.serviceMetadata" (list $ $bridge.service) | nindent 2 }}
spec:
  {{- include "quorumlog.serviceSpec" $bridge.service | nindent 2 }}
  selector:
    {{- include "quorumlog.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
  ports:
    - { name: bridge, port: {{ . }}, targetPort: bridge }
{{- end }}
{{- end }}
{{- end }}
{{- end }}
