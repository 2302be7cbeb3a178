{{/* Each node's address. Not the service of all, which leads nowhere while no node is ready. */}}
{{- define "quorumlog.bootstrap" }}
{{- range until (int .Values.replicas) }}
{{- if . }},{{ end }}{{ include "quorumlog.name" $ }}-{{ add1 . }}.{{ include "quorumlog.domain" $ }}:7070
{{- end }}
{{- end }}

{{/* `external` as JSON, with the defaults that `helm upgrade --reuse-values` from an older chart lacks. */}}
{{- define "quorumlog.external" }}
{{- $defaults := dict "enabled" false "host" "" "type" "LoadBalancer" "nodePorts" (dict "client" 30700 "kafka" 30900 "amqp" 30500) }}
{{- $external := mergeOverwrite $defaults (.Values.external | default dict) }}
{{- if $external.enabled }}
  {{- $_ := required "set external.host to the name under which clients reach a node, such as quorumlog-{id}.example.org" $external.host }}
  {{- if and (ne $external.type "NodePort") (gt (int .Values.replicas) 1) (not (contains "{id}" $external.host)) }}
    {{- fail "each node needs its own address: put {id} into external.host, or set external.type=NodePort" }}
  {{- end }}
{{- end }}
{{- toJson $external }}
{{- end }}

{{/* `messaging` as JSON, with its defaults likewise. */}}
{{- define "quorumlog.messaging" }}
{{- mergeOverwrite (dict "enabled" false "host" "" "type" "LoadBalancer") (.Values.messaging | default dict) | toJson }}
{{- end }}

{{/* The hosts in a node's certificate, with commas between them. Takes (list $ ID). */}}
{{- define "quorumlog.hosts" }}
{{- $root := first . }}
{{- $hosts := list (printf "%s-{id}.%s" (include "quorumlog.name" $root) (include "quorumlog.domain" $root)) (include "quorumlog.service" $root) }}
{{- if ($root.Values.external).enabled }}{{ $hosts = append $hosts $root.Values.external.host }}{{ end }}
{{- if ($root.Values.messaging).enabled }}
  {{- $inside := printf "%s-messaging.%s" (include "quorumlog.name" $root) (include "quorumlog.domain" $root) }}
  {{- $hosts = concat $hosts (compact (list $inside $root.Values.messaging.host)) }}
{{- end }}
{{- concat $hosts ($root.Values.tls.extraNames | default list) | uniq | join "," | replace "{id}" (last . | toString) }}
{{- end }}

{{/* The clients that need a certificate of the nodes' authority, with spaces between them. */}}
{{- define "quorumlog.clients" -}}
admin{{ range $key, $bridge := .Values.bridges }}{{ if and $bridge (not $bridge.tlsSecret) }} bridge-{{ $key }}{{ end }}{{ end }}
{{- end }}

{{/* Takes (list $ SERVICE_VALUES). */}}
{{- define "quorumlog.serviceMetadata" -}}
{{- $service := last . | default dict -}}
labels: {{ merge (include "quorumlog.labels" (first .) | fromYaml) ($service.labels | default dict) | toJson }}
{{- with $service.annotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Takes a Service's values. */}}
{{- define "quorumlog.serviceSpec" }}
{{- range $key, $value := pick (. | default dict) "type" "loadBalancerClass" "loadBalancerSourceRanges" "externalTrafficPolicy" "ipFamilyPolicy" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}
