{{- if include "quorumlog.enabled" . }}
{{- $external := include "quorumlog.external" . | fromJson }}
{{- range until ($external.enabled | ternary (int .Values.replicas) 0) }}
{{- $id := add1 . }}
{{- $pod := printf "%s-%d" (include "quorumlog.name" $) $id }}
{{- $own := toJson $external | replace "{id}" (toString $id) | fromJson }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}-external
  {{- include "quorumlog.serviceMetadata" (list $ $own) | nindent 2 }}
spec:
  {{- include "quorumlog.serviceSpec" $own | nindent 2 }}
  publishNotReadyAddresses: true # a node may lead partitions before it is ready
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    {{- range $protocol, $port := dict "client" 7070 "kafka" 9092 "amqp" 5671 "mqtt" 8883 }}
    - name: {{ $protocol }}
      port: {{ $port }}
      targetPort: {{ $protocol }}{{ if has $protocol (list "client" "kafka") }}-external{{ end }}
      {{- if and (eq $own.type "NodePort") (hasKey $own.nodePorts $protocol) }}
      nodePort: {{ add (get $own.nodePorts $protocol) $id }}
      {{- end }}
    {{- end }}
{{- end }}
{{- end }}
