{{/* The Deployment of a mirror, archiver or bridge. Takes (list $ COMPONENT VALUES POD). */}}
{{- define "quorumlog.program" -}}
{{- $root := first . }}
{{- $component := index . 1 }}
{{- $values := index . 2 }}
{{- $pod := last . }}
{{- $container := first $pod.containers }}
{{- $_ := set $pod "terminationGracePeriodSeconds" 30 }}
{{- $_ = set $container "name" (splitList "-" $component | first) }}
{{- $_ = set $container "env" (concat $container.env ($values.env | default list)) }}
{{- $_ = set $container "resources" ($values.resources | default (fromYaml "{requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 1Gi}}")) }}
{{- range $index, $secret := $values.secrets }}
{{- $volume := printf "secret-%d" $index }}
{{- $_ = set $pod "volumes" (append $pod.volumes (dict "name" $volume "secret" (dict "secretName" $secret "defaultMode" 0440))) }}
{{- $_ = set $container "volumeMounts" (append $container.volumeMounts (dict "name" $volume "mountPath" (print "/secrets/" $secret) "readOnly" true)) }}
{{- end }}
{{- $labels := set (include "quorumlog.labels" $root | fromYaml) "app.kubernetes.io/component" $component | toJson -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "quorumlog.name" $root }}-{{ $component }}
  labels: {{ $labels }}
spec:
  replicas: {{ dig "replicas" 1 $values }}
  {{- if not $values.port }}
  strategy: { type: Recreate } # two bridges that subscribe to one feed would append it twice
  {{- end }}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec: {{- toYaml $pod | nindent 6 }}
{{- end }}

{{/* A bridge lends its login to its clients, so it never gets the administrator's. Takes (list $ NAME VALUES). */}}
{{- define "quorumlog.bridgePod" -}}
{{- $root := first . }}
{{- $bridge := last . }}
{{- $metrics := $root.Values.monitoring.podMonitor | ternary (list "--metrics" "0.0.0.0:7270") list -}}
{{ include "quorumlog.pod" $root }}
containers:
  - args: {{ concat (list "bridge") $bridge.args $metrics | toStrings | toJson }}
    {{- include "quorumlog.container" $root | nindent 4 }}
    env:
      - { name: QUORUMLOG_BOOTSTRAP, value: {{ include "quorumlog.bootstrap" $root | quote }} }
      - { name: QUORUMLOG_CLIENT_TLS, value: /etc/quorumlog/tls }
      - { name: TMPDIR, value: /scratch }
    ports:
      - { name: http, containerPort: 7270 }
    {{- with $bridge.port }}
      - { name: bridge, containerPort: {{ . }} }
    readinessProbe: { tcpSocket: { port: bridge }, periodSeconds: 5 }
    {{- end }}
    volumeMounts:
      - { name: tls, mountPath: /etc/quorumlog/tls, readOnly: true }
      - { name: scratch, mountPath: /scratch }
volumes:
  - {{ include "quorumlog.scratch" . }}
  - { name: tls, secret: { secretName: {{ $bridge.tlsSecret | default (print (index . 1) "-tls") | quote }}, defaultMode: 0440 } }
{{- end }}
